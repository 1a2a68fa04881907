//! A type-erased `join_all`, whose code is not duplicated for each type of future.

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, JoinAll};

/// Like `futures_util::future::join_all`, but polls the futures as trait objects to reduce code
/// size. The original is compiled once for each type of future, and those copies made up a tenth of
/// all functions in a debug build.
pub(crate) fn join_all<'a, F>(futures: impl IntoIterator<Item = F>) -> JoinAll<BoxFuture<'a, F::Output>>
where
    F: Future + Send + 'a,
{
    futures_util::future::join_all(Vec::from_iter(futures.into_iter().map(FutureExt::boxed)))
}
