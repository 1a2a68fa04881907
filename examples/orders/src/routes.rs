//! The HTTP routes. Each handler calls a service function and does not need to know that the
//! function is locked.

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::routing::{get, post};
use axum::{Json, Router};
use orders_service::Shop;
use serde::Serialize;

use crate::ShopFailure;

/// All routes of the service.
pub fn routes() -> Router<Shop> {
    Router::new()
        .route("/orders/{id}", get(show))
        .route("/orders/{id}/ship", post(ship))
        .route("/orders/{id}/cancel", post(cancel))
        .route("/stock", post(take_stock))
}

#[derive(Serialize)]
struct Order {
    order: u64,
    state: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    fence: Option<u64>,
}

#[derive(Serialize)]
struct Stock {
    shipped: usize,
}

async fn show(State(shop): State<Shop>, Path(id): Path<u64>) -> Json<Order> {
    let state = shop
        .state(id)
        .map_or_else(|| "new".to_owned(), |state| format!("{state:?}").to_lowercase());
    Json(Order {
        order: id,
        state,
        fence: None,
    })
}

async fn ship(State(shop): State<Shop>, Path(id): Path<u64>) -> Result<Json<Order>, ShopFailure> {
    let shipment = shop.ship(id).await?;
    tell(&shop, id, "it was shipped").await;
    if let Err(error) = shop.remind_later(id).await {
        eprintln!("the customer of order {id} gets no reminder: {error}");
    }
    Ok(Json(Order {
        order: id,
        state: "shipped".to_owned(),
        fence: Some(shipment.fence.get()),
    }))
}

async fn cancel(State(shop): State<Shop>, Path(id): Path<u64>) -> Result<StatusCode, ShopFailure> {
    shop.cancel(id).await?;
    tell(&shop, id, "it was cancelled").await;
    Ok(StatusCode::NO_CONTENT)
}

/// Responds with 202 and no count if another replica is already counting.
async fn take_stock(State(shop): State<Shop>) -> Result<Result<Json<Stock>, StatusCode>, ShopFailure> {
    let shipped = shop.take_stock().await?;
    Ok(shipped
        .map(|shipped| Json(Stock { shipped }))
        .ok_or(StatusCode::ACCEPTED))
}

/// Emails the customer. A failure is only logged, because the order has already been changed.
async fn tell(shop: &Shop, id: u64, news: &str) {
    if let Err(error) = shop.tell_customer(id, news).await {
        eprintln!("the customer of order {id} gets no mail ({news}): {error}");
    }
}
