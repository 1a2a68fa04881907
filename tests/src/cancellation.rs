//! Drops a call at each of its await points, as a server does when its client hangs up.

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;

use futures_util::stream::{FuturesUnordered, StreamExt as _};

/// A call that is suspended more often than this is assumed to run forever.
const MAX_AWAITS: usize = 200;

/// The point at which a future is dropped. Only awaits that return `Pending` count, starting at 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DropPoint {
    /// Before its first poll.
    Unpolled,
    /// Right after it is suspended for the n-th time, while its request is in flight.
    Suspended(usize),
    /// When it is woken after its n-th suspension. The reply has arrived, but the future is not
    /// polled again to read it.
    Woken(usize),
}

impl DropPoint {
    /// An endless iterator over all points, in order.
    pub fn all() -> impl Iterator<Item = Self> {
        let awaits = (1..).flat_map(|nth| [Self::Suspended(nth), Self::Woken(nth)]);
        [Self::Unpolled].into_iter().chain(awaits)
    }
}

/// Runs `future` up to `point`, and drops it there. Returns its output if it completes earlier.
pub async fn drop_at<F: Future>(point: DropPoint, future: F) -> Option<F::Output> {
    let mut future = pin!(future);
    let mut polls = 0;
    let counted = poll_fn(|context| {
        if point == DropPoint::Unpolled || point == DropPoint::Woken(polls) {
            return Poll::Ready(None);
        }
        polls += 1;
        match future.as_mut().poll(context) {
            Poll::Pending if point == DropPoint::Suspended(polls) => Poll::Ready(None),
            poll => poll.map(Some),
        }
    });
    // The future gets its own waker, so that wake-ups for other futures in the task do not count.
    FuturesUnordered::from_iter([counted]).next().await.flatten()
}

/// For each [`DropPoint`], makes a new call, drops it at that point, and awaits `check`. Returns
/// the output of the first call that completes. Each point is printed, to help with a failed test.
pub async fn drop_at_each_await<F: Future>(mut call: impl FnMut() -> F, mut check: impl AsyncFnMut()) -> F::Output {
    for point in DropPoint::all().take(1 + 2 * MAX_AWAITS) {
        println!("dropping the call at {point:?}");
        match drop_at(point, call()).await {
            Some(output) => return output,
            None => check().await,
        }
    }
    panic!("the call has not ended after {MAX_AWAITS} awaits");
}
