//! The middleware, through the service's routes.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::time::Duration;

use axum::Router;
use axum::body::to_bytes;
use axum::http::Request;
use lock_runtime::LockManager;
use tower::ServiceExt;

use crate::app;

/// Returns the status, the content type and the body.
async fn pay(app: &Router, customer: &str, id: &str, cents: &str) -> String {
    let request = Request::post("/payments").header("customer", customer);
    let request = request.header("idempotency-key", id).body(cents.to_owned()).unwrap();
    let (parts, body) = app.clone().oneshot(request).await.unwrap().into_parts();
    let kind = parts.headers.get("content-type").map(|kind| kind.to_str().unwrap());
    let body = String::from_utf8(to_bytes(body, 1_000).await.unwrap().into()).unwrap();
    format!("{} {} {body}", parts.status.as_u16(), kind.unwrap_or_default())
}

fn receipt(number: u32) -> String {
    format!("201 text/plain; charset=utf-8 receipt {number} for 500 cents\n")
}

#[tokio::test(start_paused = true)]
async fn repeat_of_one_customer_gets_the_first_response() {
    let app = app(LockManager::in_memory());
    let both = tokio::join!(pay(&app, "ann", "a", "500"), pay(&app, "ann", "a", "500"));
    assert_eq!(both, (receipt(1), receipt(1)));
    assert_eq!(pay(&app, "bob", "a", "500").await, receipt(2));
    assert!(pay(&app, "ann", "a", "900").await.starts_with("422"));
    assert!(pay(&app, "ann", "", "500").await.starts_with("400"));
}

#[tokio::test(start_paused = true)]
async fn request_ends_although_its_client_hangs_up() {
    let app = app(LockManager::in_memory());
    let impatient = tokio::time::timeout(Duration::from_millis(100), pay(&app, "ann", "a", "500"));
    impatient.await.unwrap_err();
    assert_eq!(pay(&app, "ann", "a", "500").await, receipt(1));
}

#[tokio::test(start_paused = true)]
async fn failure_is_not_replayed() {
    let app = app(LockManager::in_memory());
    assert!(pay(&app, "ann", "a", "five").await.starts_with("400"));
    assert_eq!(pay(&app, "ann", "a", "500").await, receipt(1));
}
