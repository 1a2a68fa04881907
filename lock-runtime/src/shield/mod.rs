//! [`shield`]: locked work goes on when its caller is dropped.

#[cfg(feature = "tower")]
pub(crate) mod layer;
pub(crate) mod scope;

use std::fmt;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::time::timeout;
use tracing::instrument::WithSubscriber;
use tracing::{Dispatch, Instrument, Span, dispatcher, warn};

use self::scope::Scope;
use crate::telemetry::millis;

const DEFAULT_LIMIT: Duration = Duration::from_secs(30);

/// Lets the locked work in `future` run to its end when the caller is dropped, as an HTTP handler is whose client hangs up.
///
/// Without a shield, a dropped call stops its body and releases its lock at once. A `COMMIT` that is on its way then arrives
/// after the next holder has read the row, and an update is lost. For all requests of a tower service, use `ShieldLayer`
/// (feature `tower`). See [`guide::cancellation`](crate::guide::cancellation).
///
/// ```
/// use std::time::Duration;
///
/// use lock_runtime::{LockError, LockManager, distributed_lock, shield};
///
/// #[distributed_lock(key = "order:<id>", manager = locks)]
/// async fn ship(locks: &LockManager, id: u64) -> Result<(), LockError> {
///     tokio::time::sleep(Duration::from_secs(2)).await;
///     Ok(())
/// }
///
/// # #[tokio::main(flavor = "current_thread", start_paused = true)]
/// # async fn main() -> Result<(), LockError> {
/// # let locks = LockManager::in_memory();
/// let owned = locks.clone();
/// let shipping = shield(async move { ship(&owned, 42).await });
/// // The timeout is outside the shield. It ends the wait, and the body goes on under its lock.
/// assert!(tokio::time::timeout(Duration::from_secs(1), shipping).await.is_err());
/// assert!(locks.inspect("order:42").await?.is_some());
/// # Ok(())
/// # }
/// ```
///
/// # Cancel safety
///
/// `future` is polled in place. What a drop does depends on what it holds:
///
/// - While a lease that was acquired inside it is held, or a call whose body has begun has not ended (its compensation
///   included), `future` goes on in a task of its tokio runtime, with its span. It is dropped when neither is true any more, or
///   after the [`limit`](Shield::limit).
/// - Otherwise it is dropped at once: while it still waits for its first lock, and without a tokio runtime.
///
/// A lost lease stops its body as always, and [`shutdown`](crate::LockManager::shutdown) waits for it as for every body. A lease
/// that was acquired outside the shield does not count, nor does that of [`lead`](crate::LockRequest::lead).
///
/// # Panics
///
/// The task that goes on after a drop panics if its runtime has no timers.
pub fn shield<F: Future + Send + 'static>(future: F) -> Shield<F> {
    Shield {
        future: Some(Box::pin(future)),
        limit: DEFAULT_LIMIT,
        scope: None,
        caller: None,
    }
}

/// The future of [`shield`].
#[must_use = "futures do nothing unless you `.await` or poll them"]
pub struct Shield<F: Future + Send + 'static> {
    /// Boxed, because it moves into a task after it was polled. `None` after its end, and after a panic.
    future: Option<Pin<Box<F>>>,
    limit: Duration,
    /// Set by the first poll.
    scope: Option<Arc<Scope>>,
    /// Set by the first poll that leaves work to finish. The drop may happen on another thread, and outside the span.
    caller: Option<Caller>,
}

/// The surroundings in which a shield was polled.
struct Caller {
    runtime: Handle,
    span: Span,
    subscriber: Dispatch,
}

impl<F: Future + Send + 'static> Shield<F> {
    /// Sets for how long the future may go on after a drop. Then it is dropped, and a warning says so. Default: 30 s.
    pub fn limit(mut self, limit: Duration) -> Self {
        self.limit = limit;
        self
    }
}

impl<F: Future + Send + 'static> Future for Shield<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let this = self.get_mut();
        // Taken, so that a future that has panicked is dropped and never polled again.
        let Some(mut future) = this.future.take() else {
            return Poll::Pending;
        };
        let scope = this.scope.get_or_insert_with(Scope::new);
        let output = scope.enter(|| future.as_mut().poll(context));
        if output.is_pending() {
            this.future = Some(future);
            if this.caller.is_none() && !scope.is_idle() {
                this.caller = Handle::try_current().ok().map(|runtime| Caller {
                    runtime,
                    span: Span::current(),
                    subscriber: dispatcher::get_default(Dispatch::clone),
                });
            }
        }
        output
    }
}

impl<F: Future + Send + 'static> Drop for Shield<F> {
    fn drop(&mut self) {
        if let (Some(future), Some(scope), Some(caller)) = (self.future.take(), self.scope.take(), self.caller.take())
            && !scope.is_idle()
        {
            scope.detach();
            let task = finish(future, scope, self.limit).instrument(caller.span);
            caller.runtime.spawn(task.with_subscriber(caller.subscriber));
        }
    }
}

impl<F: Future + Send + 'static> fmt::Debug for Shield<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Shield")
            .field("limit", &self.limit)
            .finish_non_exhaustive()
    }
}

/// Polls the future of a dropped shield for as long as it has work to finish.
async fn finish<F: Future>(mut future: Pin<Box<F>>, scope: Arc<Scope>, limit: Duration) {
    let work = poll_fn(|context| {
        if scope.enter(|| future.as_mut().poll(context)).is_ready() {
            return Poll::Ready(());
        }
        scope.poll_idle(context)
    });
    if timeout(limit, work).await.is_err() {
        warn!(
            limit_ms = millis(limit),
            "a shielded future is dropped, because its `limit` is over and its caller has gone"
        );
    }
}
