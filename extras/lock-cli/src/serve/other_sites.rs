//! Keeps out the pages of other sites, which run in the operator's browser. They can neither read
//! nor change anything, even if they learn the secret address:
//!
//! - The `Host` header is checked, which rejects other names that resolve to 127.0.0.1 (DNS
//!   rebinding).
//! - Cross-site requests are rejected (`Sec-Fetch-Site`).
//! - A change needs the content type `application/json`. Browsers send such a request to another
//!   site only with that site's permission (CORS), which this server never grants.

use axum::extract::Request;
use axum::http::header::{CACHE_CONTROL, CONTENT_SECURITY_POLICY, HOST, REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS};
use axum::http::{HeaderValue, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};

/// Rejects requests for any host but `localhost` or `127.0.0.1`, and cross-site requests. Adds
/// security headers to the response.
pub(super) async fn reject(request: Request, next: Next) -> Response {
    let host = request.headers().get(HOST).and_then(|host| host.to_str().ok());
    // Accept any port, because ssh and kubectl may forward from a different one.
    let name = host.map(|host| host.rsplit_once(':').map_or(host, |(name, _)| name));
    if !matches!(name, Some("127.0.0.1" | "localhost")) {
        let refused = "this page is served only at http://localhost or http://127.0.0.1; from another machine, \
            forward the port with `ssh -L`\n";
        return (StatusCode::FORBIDDEN, refused).into_response();
    }
    let asked_by = request.headers().get("sec-fetch-site").map(HeaderValue::as_bytes);
    // Exempt `/`, so that other sites can link to the page.
    if request.uri().path() != "/" && !matches!(asked_by, None | Some(b"same-origin" | b"none")) {
        return (StatusCode::FORBIDDEN, "cross-site requests are not allowed\n").into_response();
    }
    let mut response = next.run(request).await;
    // The page has inline CSS and JavaScript, and loads nothing else.
    let policy = "default-src 'none'; style-src 'unsafe-inline'; script-src 'unsafe-inline'; connect-src 'self'; img-src data:; frame-ancestors 'none'";
    let headers = response.headers_mut();
    headers.insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static(policy));
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert(REFERRER_POLICY, HeaderValue::from_static("no-referrer"));
    response
}
