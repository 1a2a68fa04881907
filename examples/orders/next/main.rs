//! The next version of the service, used by the deploy test. It adds a queued function that the
//! workers of the previous version do not know.

use std::error::Error;

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::routing::post;
use lock_runtime::distributed_lock;
use orders::ShopFailure;
use orders_service::{Shop, ShopError, send};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    orders::serve(orders::routes().route("/orders/{id}/review", post(review))).await
}

async fn review(State(shop): State<Shop>, Path(id): Path<u64>) -> Result<StatusCode, ShopFailure> {
    ask_for_review(&shop, id).await?;
    Ok(StatusCode::NO_CONTENT)
}

#[distributed_lock(key = "mail", ttl = "10s", on_conflict = "queue", manager = shop)]
async fn ask_for_review(#[state] shop: &Shop, order: u64) -> Result<(), ShopError> {
    send(order, "how did you like it?").await
}
