//! The application's client, without its types. kube has two or three major versions a year, and
//! this crate works with all of them because it names none.

use std::error::Error;
use std::io;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt};
use http::{Request, Response};
use http_body_util::BodyExt;

/// A function like `kube::Client::send`, which [`LeaseStore::new`](crate::LeaseStore::new) takes.
///
/// Every `async fn(&C, http::Request<B>) -> Result<http::Response<B>, E>` with a `Send` future
/// implements this trait, so you never need to.
#[diagnostic::on_unimplemented(note = "write `LeaseStore::new(client, kube::Client::send, namespace)`")]
pub trait SendRequest<'a, C: 'a, B, E>: Fn(&'a C, Request<B>) -> Self::Future + Send + Sync + 'static {
    /// The future that the function returns.
    type Future: Future<Output = Result<Response<B>, E>> + Send;
}

impl<'a, C: 'a, B, E, F, R> SendRequest<'a, C, B, E> for F
where
    F: Fn(&'a C, Request<B>) -> R + Send + Sync + 'static,
    R: Future<Output = Result<Response<B>, E>> + Send,
{
    type Future = R;
}

/// The chunks of a response.
pub(crate) type Body = BoxStream<'static, io::Result<Vec<u8>>>;
type PendingResponse = BoxFuture<'static, io::Result<Response<Body>>>;

#[derive(Clone)]
pub(crate) struct Client(Arc<dyn Fn(Request<Vec<u8>>) -> PendingResponse + Send + Sync>);

impl Client {
    pub(crate) fn new<C, B, E>(client: C, send: impl for<'a> SendRequest<'a, C, B, E>) -> Self
    where
        C: Send + Sync + 'static,
        B: http_body::Body<Data: Into<Vec<u8>>, Error = E> + From<Vec<u8>> + Send + 'static,
        E: Error + Send + Sync + 'static,
    {
        let shared = Arc::new((client, send));
        Self(Arc::new(move |request| {
            let shared = Arc::clone(&shared);
            Box::pin(async move {
                let (client, send) = &*shared;
                let response = send(client, request.map(B::from)).await.map_err(io::Error::other)?;
                Ok(response.map(|body| {
                    body.into_data_stream()
                        .map_ok(Into::into)
                        .map_err(io::Error::other)
                        .boxed()
                }))
            })
        }))
    }

    pub(crate) fn send(&self, request: Request<Vec<u8>>) -> PendingResponse {
        (self.0)(request)
    }
}
