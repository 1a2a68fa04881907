//! Maps the service's errors to HTTP responses.

use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use lock_runtime::LockError;
use orders_service::ShopError;

/// Wraps the service's error so that it can be converted to a response.
#[derive(Debug)]
pub struct ShopFailure(pub ShopError);

impl From<ShopError> for ShopFailure {
    fn from(error: ShopError) -> ShopFailure {
        ShopFailure(error)
    }
}

impl IntoResponse for ShopFailure {
    fn into_response(self) -> Response {
        let (status, retry_after) = answer(&self.0);
        let mut response = (status, format!("{}\n", self.0)).into_response();
        if let Some(seconds) = retry_after {
            response.headers_mut().insert(header::RETRY_AFTER, seconds.into());
        }
        response
    }
}

/// Returns the status code and the `Retry-After` delay in seconds.
fn answer(error: &ShopError) -> (StatusCode, Option<u32>) {
    match error {
        ShopError::Lock(error) => answer_of_lock(error),
        // The work was undone, so the client can safely retry.
        ShopError::Stopped { .. } => (StatusCode::SERVICE_UNAVAILABLE, Some(1)),
        ShopError::Shipped { .. } | ShopError::Cancelled { .. } | ShopError::Stale { .. } => {
            (StatusCode::CONFLICT, None)
        }
        _ => (StatusCode::INTERNAL_SERVER_ERROR, None),
    }
}

fn answer_of_lock(error: &LockError) -> (StatusCode, Option<u32>) {
    if error.is_conflict() {
        // Another caller holds the lock. The remaining time is unknown, because the lease is
        // renewed.
        (StatusCode::CONFLICT, Some(1))
    } else if matches!(error, LockError::ShutDown { .. }) {
        // This replica is shutting down. Another one can handle the retry.
        (StatusCode::SERVICE_UNAVAILABLE, Some(1))
    } else if error.is_unavailable() {
        // The lock server is down or timed out. The body did not run.
        (StatusCode::SERVICE_UNAVAILABLE, Some(5))
    } else {
        // Either the lease was lost during a body without a compensation, or the application has a
        // bug. It is unknown how much work was done, so the client is not told to retry.
        (StatusCode::INTERNAL_SERVER_ERROR, None)
    }
}
