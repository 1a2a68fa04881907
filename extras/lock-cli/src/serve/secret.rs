//! The secret in the address of `serve`, which keeps out the other users of the machine.
//!
//! It is the first segment of every path. So a reload keeps it, and the page needs no cookie, which
//! a browser would also send to other users' servers on other ports of this host.

use std::io;

use axum::extract::{Request, State};
use axum::http::{StatusCode, Uri};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use subtle::ConstantTimeEq;

/// 128 random bits, in hexadecimal.
#[derive(Clone)]
pub(super) struct Secret(String);

impl Secret {
    pub(super) fn generate() -> io::Result<Self> {
        let mut bytes = [0; 16];
        getrandom::fill(&mut bytes).map_err(|error| {
            io::Error::other(format!(
                "cannot create the page's secret, because the system gives no random numbers ({error})"
            ))
        })?;
        Ok(Self(format!("{:032x}", u128::from_le_bytes(bytes))))
    }

    /// Returns the path of the page.
    pub(super) fn path(&self) -> String {
        format!("/{}/", self.0)
    }

    /// Returns the path that follows the secret, or `None` if `uri` does not begin with the secret.
    fn strip_from(&self, uri: &Uri) -> Option<Uri> {
        let path = uri.path().strip_prefix('/')?;
        let (given, rest) = path.split_once('/').unwrap_or((path, ""));
        if !bool::from(given.as_bytes().ct_eq(self.0.as_bytes())) {
            return None;
        }
        // A script that appends `/state` to the printed address doubles the slash.
        format!("/{}", rest.trim_start_matches('/')).parse().ok()
    }
}

/// Rejects a request without the secret. Passes any other on, without the secret in its path.
pub(super) async fn require(State(secret): State<Secret>, mut request: Request, next: Next) -> Response {
    let Some(uri) = secret.strip_from(request.uri()) else {
        let refused = "this address lacks the current secret; open the whole address that `distributed-lock serve` \
            has printed, which changes at each start\n";
        return (StatusCode::FORBIDDEN, refused).into_response();
    };
    *request.uri_mut() = uri;
    next.run(request).await
}
