//! [`ShieldLayer`]: a [`shield`] around each request of a tower service.

use std::task::{Context, Poll};
use std::time::Duration;

use tower_layer::Layer;
use tower_service::Service;

use super::{DEFAULT_LIMIT, Shield, shield};

/// Wraps each request of a tower service in a [`shield`]. If the client disconnects, a handler that
/// holds a lock keeps running until it has released the lock. Requires the `tower` feature.
///
/// If you also use a timeout layer, add it after this layer, so that it wraps the shield. A timeout
/// inside the shield would still cancel the handler.
///
/// ```
/// use axum::{Router, routing::post};
/// use lock_runtime::ShieldLayer;
///
/// # async fn ship() {}
/// let app: Router = Router::new().route("/orders/{id}/ship", post(ship)).layer(ShieldLayer::new());
/// ```
#[derive(Debug, Clone)]
#[must_use = "a layer does nothing until it is added to a service"]
pub struct ShieldLayer {
    limit: Duration,
}

impl ShieldLayer {
    /// Creates a layer with a [`limit`](Self::limit) of 30 s.
    pub const fn new() -> Self {
        Self { limit: DEFAULT_LIMIT }
    }

    /// Sets the [`Shield::limit`] of each request.
    ///
    /// ```
    /// use std::time::Duration;
    /// use lock_runtime::ShieldLayer;
    ///
    /// let layer = ShieldLayer::new().limit(Duration::from_secs(10));
    /// ```
    pub const fn limit(mut self, limit: Duration) -> Self {
        self.limit = limit;
        self
    }
}

impl Default for ShieldLayer {
    fn default() -> Self {
        Self::new()
    }
}

impl<S> Layer<S> for ShieldLayer {
    type Service = ShieldService<S>;

    fn layer(&self, inner: S) -> ShieldService<S> {
        ShieldService {
            inner,
            limit: self.limit,
        }
    }
}

/// The service created by [`ShieldLayer`]. It returns the inner service's responses and errors
/// unchanged.
#[derive(Debug, Clone)]
pub struct ShieldService<S> {
    inner: S,
    limit: Duration,
}

impl<S, Request> Service<Request> for ShieldService<S>
where
    S: Service<Request, Future: Send + 'static>,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = Shield<S::Future>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request) -> Self::Future {
        shield(self.inner.call(request)).limit(self.limit)
    }
}
