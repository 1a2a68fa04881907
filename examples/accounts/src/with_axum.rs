//! The payments over HTTP, with axum.

use std::time::Duration;

use axum::Router;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use lock_runtime::{LockManager, ShieldLayer};
use sqlx::PgPool;
use tokio::net::TcpListener;
use tower_http::timeout::TimeoutLayer;

use crate::{Error, idempotency_key, pay, shutdown};

impl IntoResponse for Error {
    fn into_response(self) -> Response {
        match self {
            Error::Lock(error) => error.into_response(),
            Error::Database(error) => {
                tracing::error!(%error, "a query failed");
                StatusCode::INTERNAL_SERVER_ERROR.into_response()
            }
        }
    }
}

async fn post_payment(
    State(pool): State<PgPool>,
    Path((customer, cents)): Path<(i64, i64)>,
    headers: HeaderMap,
) -> axum::response::Result<impl IntoResponse> {
    let header = headers.get("idempotency-key").map(|key| key.as_bytes());
    let id = idempotency_key(header).ok_or(StatusCode::BAD_REQUEST)?;
    let receipt = pay(&pool, customer, &id, cents).await?;
    let replayed = (!receipt.is_new).then_some([("idempotent-replayed", "true")]);
    Ok((replayed, receipt.number.to_string()))
}

pub async fn serve(listener: TcpListener, pool: PgPool, locks: LockManager) -> std::io::Result<()> {
    let timeout = TimeoutLayer::with_status_code(StatusCode::GATEWAY_TIMEOUT, Duration::from_secs(10));
    let app = Router::new()
        .route("/customers/{customer}/payments/{cents}", post(post_payment))
        .layer(ShieldLayer::new())
        .layer(timeout)
        .with_state(pool);
    axum::serve(listener, app).with_graceful_shutdown(shutdown(locks)).await
}
