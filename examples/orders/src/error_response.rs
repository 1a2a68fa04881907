//! Maps the service's errors to HTTP responses.

use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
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
        let text = format!("{}\n", self.0);
        match self.0 {
            ShopError::Lock(error) => error.into_response(),
            // The work was undone, so the client can safely retry.
            ShopError::Stopped { .. } => {
                (StatusCode::SERVICE_UNAVAILABLE, [(header::RETRY_AFTER, "1")], text).into_response()
            }
            ShopError::Shipped { .. } | ShopError::Cancelled { .. } | ShopError::Stale { .. } => {
                (StatusCode::CONFLICT, text).into_response()
            }
            _ => (StatusCode::INTERNAL_SERVER_ERROR, text).into_response(),
        }
    }
}
