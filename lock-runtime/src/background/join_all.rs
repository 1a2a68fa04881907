//! A type-erased `join_all`, whose code is not duplicated for each type of future.

use std::pin::Pin;

use futures_util::future::maybe_done;

/// Like `futures_util::future::join_all`, but polls the futures as trait objects to reduce code
/// size. The original is compiled once for each type of future, and those copies made up a tenth of
/// all functions in a debug build.
pub(crate) fn join_all<F>(futures: impl IntoIterator<Item = F>) -> impl Future<Output = Vec<F::Output>>
where
    F: Future<Output: Send> + Send,
{
    let mut pinned = Vec::new();
    for future in futures {
        pinned.push(Box::pin(maybe_done(future)));
    }
    async move {
        let mut erased: Vec<Pin<&mut (dyn Future<Output = ()> + Send)>> = Vec::with_capacity(pinned.len());
        for future in &mut pinned {
            erased.push(future.as_mut());
        }
        futures_util::future::join_all(erased).await;
        let mut outputs = Vec::with_capacity(pinned.len());
        for future in &mut pinned {
            if let Some(output) = future.as_mut().take_output() {
                outputs.push(output);
            }
        }
        outputs
    }
}
