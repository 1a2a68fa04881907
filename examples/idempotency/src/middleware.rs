//! Runs a request with an `Idempotency-Key` once, and replays its response.

use std::time::Duration;

use axum::Extension;
use axum::body::to_bytes;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::middleware::Next;
use axum::response::{IntoResponse, Response, Result};
use lock_runtime::{LockManager, key, shield};
use serde::{Deserialize, Serialize};

/// Longer than clients retry.
const KEEP: Duration = Duration::from_secs(24 * 3_600);
/// How long a repeat waits for the first request to end.
const WAIT: Duration = Duration::from_secs(10);
const MAX_BODY_BYTES: usize = 1 << 20;

/// Who has sent the request. An outer layer authenticates it.
#[derive(Clone)]
pub(crate) struct Customer(pub(crate) String);

pub(crate) async fn idempotent(
    State(locks): State<LockManager>,
    Extension(Customer(customer)): Extension<Customer>,
    request: Request,
    next: Next,
) -> Result<Response> {
    let Some(id) = request.headers().get("idempotency-key") else {
        return Ok(next.run(request).await);
    };
    let id = id.to_str().ok().filter(|id| !id.is_empty());
    let id = id.ok_or(StatusCode::BAD_REQUEST)?;
    // Without the customer, two of them who choose the same ID would share a response.
    let lock = locks.lock(key!("request:<customer>:<id>")).wait(WAIT);
    let (parts, body) = request.into_parts();
    let body = to_bytes(body, MAX_BODY_BYTES).await;
    let body = body.map_err(|_| StatusCode::PAYLOAD_TOO_LARGE)?;
    let lock = lock.fingerprint((parts.method.as_str(), parts.uri.to_string(), &body[..]));
    let handle = async move {
        // A handler with `compensate` needs a shield of its own inside `run_once`.
        let response = shield(next.run(Request::from_parts(parts, body.into()))).await;
        Stored::read(response).await
    };
    // If the client hangs up, the handler still ends, and its response is stored for the repeat.
    let stored = shield(lock.run_once(KEEP, handle)).await??;
    Ok(stored.into_response())
}

#[derive(Serialize, Deserialize)]
struct Stored {
    status: u16,
    headers: Vec<(String, Vec<u8>)>,
    body: Vec<u8>,
}

impl Stored {
    /// A response that is no success is returned as the error. It is not cached, so a repeat runs.
    async fn read(response: Response) -> Result<Self, Response> {
        if !response.status().is_success() {
            return Err(response);
        }
        let (parts, body) = response.into_parts();
        let body = to_bytes(body, usize::MAX).await;
        let body = body.map_err(|_| StatusCode::INTERNAL_SERVER_ERROR.into_response())?;
        let headers = parts.headers.iter();
        Ok(Self {
            status: parts.status.as_u16(),
            headers: Vec::from_iter(headers.map(|(name, value)| (name.to_string(), value.as_bytes().to_vec()))),
            body: body.into(),
        })
    }
}

impl IntoResponse for Stored {
    fn into_response(self) -> Response {
        let mut response = Response::builder().status(self.status);
        for (name, value) in self.headers {
            response = response.header(name, value);
        }
        let response = response.body(self.body.into());
        response.unwrap_or_else(|_| StatusCode::INTERNAL_SERVER_ERROR.into_response())
    }
}
