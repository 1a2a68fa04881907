//! The `serve` command: a web page that shows locks, jobs and schedules.
//!
//! It listens on 127.0.0.1 only, and every request needs the [`Secret`] of the printed address.
//! The page asks for a [`snapshot`] every second, and draws everything from the last one.

mod cache;
mod changes;
mod other_sites;
mod rows;
mod search;
mod secret;
mod snapshot;

use std::fmt::Display;
use std::net::Ipv4Addr;
use std::sync::Arc;

use axum::extract::State;
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::routing::{get, post};
use axum::{Json, Router, middleware};
use serde_json::Value;
use tokio::net::TcpListener;

use self::cache::Cache;
use self::rows::HolderIds;
use self::secret::Secret;
use crate::output::print_line;
use crate::server::Server;
use crate::{CliError, Exit};

const PAGE: &str = concat!(
    include_str!("page/index.html"),
    "<style>\n",
    include_str!("page/style.css"),
    "</style>\n<script>\n",
    include_str!("page/rows.js"),
    include_str!("page/sections.js"),
    include_str!("page/main.js"),
    "</script>\n",
);

struct Site {
    server: Server,
    allow_changes: bool,
    holder_ids: HolderIds,
    cache: Cache,
}

type Refusal = (StatusCode, String);

pub(crate) async fn run(server: Server, port: u16, allow_changes: bool) -> Result<Exit, CliError> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await;
    let listener = listener.map_err(|error| {
        CliError::Usage(format!(
            "cannot listen on port {port} ({error}); choose another with `--port`, or pass `--port 0` for any free port"
        ))
    })?;
    let secret = Secret::generate()?;
    print_line(format!("http://{}{}", listener.local_addr()?, secret.path()))?;
    let site = Arc::new(Site {
        server,
        allow_changes,
        holder_ids: HolderIds::default(),
        cache: Cache::default(),
    });
    let router = Router::new()
        .route("/", get(async || ([(CONTENT_TYPE, "text/html; charset=utf-8")], PAGE)))
        .route("/state", get(state).post(state_with_search))
        .route("/release", post(changes::release))
        .route("/retry", post(changes::retry))
        .layer(middleware::from_fn(other_sites::reject))
        .with_state(site);
    // The secret is no part of a route, because the router does not compare in constant time.
    let guarded = Router::new()
        .fallback_service(router)
        .layer(middleware::from_fn_with_state(secret, secret::require));
    axum::serve(listener, guarded).await?;
    Ok(Exit::Success)
}

async fn state(site: State<Arc<Site>>) -> Result<Json<Value>, Refusal> {
    state_with_search(site, Json(String::new())).await
}

async fn state_with_search(State(site): State<Arc<Site>>, Json(search): Json<String>) -> Result<Json<Value>, Refusal> {
    let read = {
        let site = Arc::clone(&site);
        let search = search.clone();
        async move { snapshot::read(&site, &search).await }
    };
    site.cache.get(search, read).await.map(Json)
}

fn failed(error: impl Display) -> Refusal {
    (StatusCode::BAD_GATEWAY, format!("{error}\n"))
}
