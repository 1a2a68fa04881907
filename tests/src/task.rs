//! Tasks that are quick to compile.

use std::pin::Pin;

use tokio::task::JoinHandle;

/// [`tokio::spawn`] with a boxed future. tokio's code for a task is then compiled for each type of
/// output and not for each call, which was a quarter of a suite's code.
pub fn spawn<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    let future: Pin<Box<dyn Future<Output = T> + Send>> = Box::pin(future);
    tokio::spawn(future)
}
