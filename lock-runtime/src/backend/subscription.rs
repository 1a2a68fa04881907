//! Subscriptions, through which a backend notifies waiters and workers.

use futures_util::future::select_all;

use super::{BoxFuture, Claim};
use crate::background::join_all::join_all;
use crate::fence::Fence;

#[derive(Debug, Clone, Copy)]
pub(crate) enum SubscribeTo<'a> {
    /// The release of the lock with this name.
    Release(&'a str),
    /// The release of any of the claim's locks, or a grant to this claim.
    Grant(&'a Claim),
    /// The channel with this name, on which the [`JobStore`](super::job_store::JobStore) notifies
    /// workers.
    #[cfg(feature = "queue")]
    Jobs(&'a str),
}

impl<'a> SubscribeTo<'a> {
    pub(crate) fn name(self) -> &'a str {
        match self {
            Self::Release(name) => name,
            Self::Grant(claim) => claim.name(),
            #[cfg(feature = "queue")]
            Self::Jobs(channel) => channel,
        }
    }
}

/// Notifies a waiter. Notifications can be spurious or lost, so waiters also poll on a timer.
pub(crate) trait Subscription: Send {
    /// Resolves when the subscription is active. The current holder's release then triggers a
    /// notification. Call this method again after each notification. Cancel safe.
    fn ready(&mut self) -> BoxFuture<'_, ()>;
    /// Resolves at the next notification. Cancel safe.
    fn notified(&mut self) -> BoxFuture<'_, Notification>;
}

/// Combines one subscription for each lock of a claim. It is ready when all of them are, and
/// notifies when any of them does.
pub(crate) struct AnyOf(pub(super) Vec<Box<dyn Subscription>>);

impl AnyOf {
    /// Subscribes to the release of each lock of the claim.
    pub(crate) fn each_lock(
        claim: &Claim,
        subscribe: impl Fn(&Claim) -> Box<dyn Subscription>,
    ) -> Box<dyn Subscription> {
        Box::new(Self(claim.parts().iter().map(subscribe).collect()))
    }
}

impl Subscription for AnyOf {
    fn ready(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            join_all(self.0.iter_mut().map(|subscription| subscription.ready())).await;
        })
    }

    fn notified(&mut self) -> BoxFuture<'_, Notification> {
        Box::pin(async move {
            let each = self.0.iter_mut().map(|subscription| subscription.notified());
            select_all(each).await.0
        })
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Notification {
    /// Something may have changed: the waiter should send another request.
    Changed,
    /// The server granted the lock to another claim, and this claim is now first in the wait queue.
    /// The waiter should send another request soon, to learn when the lock expires.
    Next,
    /// The server granted the lock to the claim. The grant is valid for
    /// [`QueueRequest::grant_ttl`], counted from when the server made it. The lock may have been
    /// released again before this notification arrived.
    Granted {
        fence: Fence,
        /// The [`QueueRequest::request_number`] of the claim's last request before the grant.
        request_number: u64,
    },
}
