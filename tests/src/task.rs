//! Tasks that are quick to compile.

use std::pin::Pin;

use tokio::task::JoinHandle;

/// [`tokio::spawn`] with a boxed future. tokio's task code is then compiled once for each output
/// type instead of each call site, which makes a test binary a quarter smaller.
pub fn spawn<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    let future: Pin<Box<dyn Future<Output = T> + Send>> = Box::pin(future);
    tokio::spawn(future)
}
