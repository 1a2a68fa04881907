//! An axum service whose middleware runs each request once. Send this twice, and get one receipt:
//!
//! ```sh
//! curl -H 'customer: ann' -H 'idempotency-key: 7f3a' -d 500 http://127.0.0.1:3000/payments
//! ```

mod middleware;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::middleware::{from_fn_with_state, map_request};
use axum::routing::post;
use lock_runtime::LockManager;
use tokio::net::TcpListener;

use crate::middleware::{Customer, idempotent};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let url = std::env::var("LOCK_URL").unwrap_or_else(|_| "memory://".to_owned());
    let locks = LockManager::builder().url(url).namespace("payments:").connect().await?;
    let listener = TcpListener::bind("127.0.0.1:3000").await?;
    println!("listening on http://{}", listener.local_addr()?);
    Ok(axum::serve(listener, app(locks)).await?)
}

fn app(locks: LockManager) -> Router {
    Router::new()
        .route("/payments", post(pay))
        .layer(from_fn_with_state(locks, idempotent))
        .layer(map_request(authenticate))
        .with_state(Arc::default())
}

/// A real service checks a token here.
async fn authenticate(mut request: Request) -> Result<Request, StatusCode> {
    let name = request.headers().get("customer").and_then(|name| name.to_str().ok());
    let customer = Customer(name.ok_or(StatusCode::UNAUTHORIZED)?.to_owned());
    request.extensions_mut().insert(customer);
    Ok(request)
}

async fn pay(State(receipts): State<Arc<AtomicU64>>, body: String) -> Result<(StatusCode, String), StatusCode> {
    let cents: u64 = body.parse().map_err(|_| StatusCode::BAD_REQUEST)?;
    let receipt = receipts.fetch_add(1, Ordering::Relaxed) + 1;
    // The bank takes its time.
    tokio::time::sleep(Duration::from_millis(200)).await;
    Ok((StatusCode::CREATED, format!("receipt {receipt} for {cents} cents\n")))
}
