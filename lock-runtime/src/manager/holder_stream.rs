//! `Holders`: the stream of all held locks.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::stream::{self, BoxStream, Stream, StreamExt, TryStreamExt};
use tokio::task::unconstrained;

use crate::error::LockError;
use crate::hold::refusals;
use crate::holder::Holder;
use crate::key::Key;
use crate::manager::LockManager;
use crate::options::Caller;

/// A stream of the holders of locks, returned by [`LockManager::holders`]. It implements
/// [`Stream`], so it works with the combinators of the `futures` crate.
#[must_use = "this stream does nothing until you call `next`"]
pub struct Holders {
    holders: BoxStream<'static, Result<Holder, LockError>>,
}

impl Holders {
    pub(super) fn new(manager: LockManager, prefix: String) -> Self {
        let pages = async move {
            let context = &manager.0.context;
            if context.is_closed_to(Caller::Compensation) {
                return Err(refusals::refuse(context, None));
            }
            // Start the background thread if necessary, because the backend runs its own tasks
            // there.
            manager.0.background(&Key::from(&prefix))?;
            let namespace = context.namespace.clone();
            let pages = context.capabilities.admin(None)?.list(&format!("{namespace}{prefix}"));
            // Collect the fencing tokens of this manager's own leases once, not for each page,
            // because there may be many leases.
            let fences = Arc::new(manager.own_fences());
            let holders = pages.map_ok(move |page| {
                let namespace = namespace.clone();
                let fences = Arc::clone(&fences);
                stream::iter(page).map(move |held| Ok(Holder::listed(&namespace, held, |id| fences.get(&id).copied())))
            });
            Ok(holders.map_err(|error| error.into_lock_error_for(None)).try_flatten())
        };
        Self {
            holders: Box::pin(stream::once(pages).try_flatten()),
        }
    }

    /// Returns the next holder, or `None` at the end of the list.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let locks = lock_runtime::LockManager::in_memory();
    /// let mut holders = locks.holders("order:");
    /// while let Some(holder) = holders.next().await {
    ///     println!("{}", holder?.key());
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// See [`LockManager::holders`].
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: no holder is missed.
    pub async fn next(&mut self) -> Option<Result<Holder, LockError>> {
        // Opt out of tokio's cooperative budget. An executor nested in a tokio task never refills
        // the budget, so the stream could stay pending forever.
        unconstrained(StreamExt::next(self)).await
    }
}

impl Stream for Holders {
    type Item = Result<Holder, LockError>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let next = self.holders.as_mut().poll_next(context);
        if let Poll::Ready(Some(Err(_))) = next {
            // End the stream: the remaining pages would most likely fail too.
            self.holders = Box::pin(stream::empty());
        }
        next
    }
}

impl fmt::Debug for Holders {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Holders").finish_non_exhaustive()
    }
}
