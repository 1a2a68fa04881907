//! The public view of a held lock, or of several locks held together. The module [`state`] defines
//! the states of a lease, [`renewal`] renews a lease, and [`release`] releases it.

pub(crate) mod active_leases;
pub(crate) mod commits;
pub(crate) mod handle;
pub(crate) mod reentrancy;
pub(crate) mod release;
pub(crate) mod releases_in_flight;
pub(crate) mod renewal;
pub(crate) mod run;
pub(crate) mod state;
pub(crate) mod timer;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{FutureExt, select_all};
use tokio::task::unconstrained;

use crate::error::{LockError, LostReason};
use crate::fence::Fence;
use crate::key::Key;
use crate::lease::state::{LeaseInner, LeaseState, deadline};

/// [`Lease::extend`] returns an error for the first renewal that fails after this timeout. Retries
/// are at most 2 s apart, so it returns within 5 s.
const EXTEND_TIMEOUT: Duration = Duration::from_secs(3);

/// A held lock: its key, its fencing token, and how long it remains valid. Cheap to clone. A clone
/// does not keep the lock held.
///
/// Only [`extend`](Self::extend) sends a request to the backend.
#[derive(Clone)]
pub struct Lease(Arc<dyn AnyLease>);

/// [`LeaseInner`] as a trait object, to save compile time. With the concrete type, the compiler
/// would check all of its fields for `Send` and for drop order in each function that keeps a lease
/// across an `await`.
trait AnyLease: Send + Sync {
    fn inner(&self) -> &LeaseInner;
    fn into_inner(self: Arc<Self>) -> Arc<LeaseInner>;

    fn upper(&self) -> Option<&Lease> {
        None
    }
}

/// The lease of an attribute that has another one above it.
struct Stacked {
    own: Arc<LeaseInner>,
    upper: Lease,
}

impl AnyLease for Stacked {
    fn inner(&self) -> &LeaseInner {
        &self.own
    }

    fn into_inner(self: Arc<Self>) -> Arc<LeaseInner> {
        Arc::clone(&self.own)
    }

    fn upper(&self) -> Option<&Lease> {
        Some(&self.upper)
    }
}

impl AnyLease for LeaseInner {
    fn inner(&self) -> &LeaseInner {
        self
    }

    fn into_inner(self: Arc<Self>) -> Arc<LeaseInner> {
        self
    }
}

impl Lease {
    pub(crate) fn new(lease: Arc<LeaseInner>) -> Self {
        Self(lease)
    }

    pub(crate) fn inner(&self) -> &LeaseInner {
        self.0.inner()
    }

    pub(crate) fn clone_inner(&self) -> Arc<LeaseInner> {
        Arc::clone(&self.0).into_inner()
    }

    pub(crate) fn is(&self, other: &Self) -> bool {
        std::ptr::eq(self.inner(), other.inner())
    }

    fn below(&self, upper: Self) -> Self {
        let own = self.clone_inner();
        Self(Arc::new(Stacked { own, upper }))
    }

    /// Returns this lease and those of the attributes above it, from the bottom up.
    pub(crate) fn stack(&self) -> impl Iterator<Item = &Self> {
        std::iter::successors(Some(self), |lease| lease.0.upper())
    }

    /// Returns the lock's key, without the namespace. For a lease on several locks, returns the
    /// first key that the call lists.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let locks = lock_runtime::LockManager::in_memory();
    /// let guard = locks.lock("order:7").acquire().await?;
    /// assert_eq!(guard.lease().key().as_str(), "order:7");
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn key(&self) -> &Key {
        self.inner().key()
    }

    /// Returns the keys of all locks that this lease holds, without duplicates, in the order in
    /// which the call lists them.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let locks = lock_runtime::LockManager::in_memory();
    /// let guard = locks.lock_all(["account:1", "account:2"]).acquire().await?;
    /// assert_eq!(guard.lease().keys()[1].as_str(), "account:2");
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn keys(&self) -> &[Key] {
        self.inner().claim.keys.all()
    }

    /// Returns the fencing token of this lease. Send it with every write that the lock protects.
    ///
    /// ```
    /// # async fn example(lease: lock_runtime::Lease) -> Result<(), Box<dyn std::error::Error>> {
    /// // UPDATE orders SET address = $1, fence = $2 WHERE id = $3 AND fence <= $2
    /// let fence = i64::from(lease.fence());
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn fence(&self) -> Fence {
        self.inner().fence
    }

    /// Returns the time until the lease expires, unless it is renewed first. Zero if it was lost or
    /// released.
    ///
    /// This is no time limit for the body. For one round trip after a wait, it can be less than a
    /// second, whatever the ttl. To limit a hold, use the option `max_hold`.
    ///
    /// ```
    /// # fn example(lease: lock_runtime::Lease) {
    /// println!("the lease has {:?} left", lease.remaining());
    /// # }
    /// ```
    #[must_use]
    pub fn remaining(&self) -> Duration {
        self.stack()
            .map(|lease| lease.inner().remaining())
            .fold(Duration::MAX, Duration::min)
    }

    /// Returns true if the lease is valid now, according to the local clock. It may be lost a
    /// moment later, so a resource that needs certainty must compare [fencing tokens](Self::fence).
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let locks = lock_runtime::LockManager::in_memory();
    /// let guard = locks.lock("order:7").acquire().await?;
    /// let lease = guard.lease().clone();
    /// assert!(lease.is_held());
    /// guard.release().await?;
    /// assert!(!lease.is_held());
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn is_held(&self) -> bool {
        self.stack()
            .all(|lease| lease.inner().visible_state() == LeaseState::Held)
    }

    /// Returns an error if the lease is not valid any more. Use it with `?` before a step that
    /// needs the lock. In the lease's own body, it also checks the leases of the enclosing bodies,
    /// because their loss cannot cancel blocking code. It skips those with `on_lost = "continue"`.
    ///
    /// ```
    /// # async fn example(lease: lock_runtime::Lease) -> Result<(), Box<dyn std::error::Error>> {
    /// # fn write_batch(_: u32) {}
    /// for batch in 0..100 {
    ///     lease.ensure_held()?;
    ///     write_batch(batch);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// [`LockError::Lost`] if the lease was lost or released, or if its leader, schedule or worker
    /// has stopped.
    pub fn ensure_held(&self) -> Result<(), LockError> {
        self.stack().try_for_each(Self::check)?;
        reentrancy::check_enclosing(self)
    }

    fn check(&self) -> Result<(), LockError> {
        let reason = match self.inner().visible_state() {
            LeaseState::Held => return Ok(()),
            LeaseState::Lost(reason) => reason,
            LeaseState::Ended => LostReason::Missing,
        };
        Err(self.inner().lost_error(reason))
    }

    /// Renews the lease to its full ttl now.
    ///
    /// With [`never_renew`](crate::LockRequest::never_renew) (`renew = false`), this ties the lock
    /// to the holder's progress: a holder that hangs stops extending, and loses the lock after one
    /// ttl. [`max_hold`](crate::LockRequest::max_hold) still ends the lease.
    ///
    /// ```
    /// # async fn import(_: u32) {}
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), lock_runtime::LockError> {
    /// # let locks = lock_runtime::LockManager::in_memory();
    /// let guard = locks.lock("import").never_renew().acquire().await?;
    /// for batch in 0..100 {
    ///     import(batch).await;
    ///     guard.lease().extend().await?;
    /// }
    /// guard.release().await
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// - [`LockError::Lost`] if the lease is lost or was released. It is never acquired again.
    /// - [`LockError::Unavailable`] within 5 s if the backend fails. The lease is still valid for
    ///   [`remaining`](Self::remaining), and the renewal is retried in the background until then.
    ///   Its [`retry_after`](LockError::retry_after) does not mean that your work can be repeated.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: if the future is dropped, the renewal continues in the background.
    pub async fn extend(&self) -> Result<(), LockError> {
        let mut next = Some(self);
        while let Some(lease) = next {
            lease.extend_own().await?;
            next = lease.0.upper();
        }
        Ok(())
    }

    /// Returns a future that sees only what ends after this call.
    fn next_end(&self) -> impl Future<Output = ()> {
        select_all(self.stack().map(|lease| Box::pin(lease.inner().wait_ended()))).map(drop)
    }

    async fn extend_own(&self) -> Result<(), LockError> {
        let now = || self.inner().clock.now();
        let asked = now();
        let mut replies = self.inner().request_renewal(asked);
        self.check()?;
        loop {
            // The lease owns the sender, so the channel stays open.
            drop(unconstrained(replies.changed()).await);
            self.check()?;
            let failure = replies.borrow().clone();
            match failure {
                // Check the deadline, because the reply may belong to a renewal sent before this
                // call.
                None if self.inner().deadline() >= deadline(asked, self.inner().options.ttl) => return Ok(()),
                Some(reason) if now().since(asked) >= EXTEND_TIMEOUT => {
                    return Err(LockError::backend(Some(self.key().clone()), reason, None));
                }
                _ => {}
            }
        }
    }

    /// Waits until the lease is lost or released. Use it to stop a task that a body or a leader has
    /// spawned. The release does not wait for that task, so protect its writes with the
    /// [fencing token](Self::fence).
    ///
    /// ```
    /// # async fn example(lease: lock_runtime::Lease) {
    /// # async fn poll_feed() {}
    /// tokio::spawn(async move {
    ///     tokio::select! {
    ///         biased;
    ///         () = lease.ended() => {}
    ///         () = poll_feed() => {}
    ///     }
    /// });
    /// # }
    /// ```
    ///
    /// # Cancel safety
    ///
    /// Cancel safe.
    pub async fn ended(&self) {
        let ended = self.next_end();
        if self.is_held() {
            ended.await;
        }
    }

    /// Waits until the lease is lost. **Never returns if the lease is released while it is valid**,
    /// so a task that may outlive the holder needs [`ended`](Self::ended).
    ///
    /// This also works if the backend stops replying: the lease then counts as lost when it expires
    /// by the local clock.
    ///
    /// ```
    /// # async fn example(guard: lock_runtime::LockGuard) -> Result<(), Box<dyn std::error::Error>> {
    /// # async fn import() {}
    /// tokio::select! {
    ///     reason = guard.lease().lost() => println!("stopped: {reason}"),
    ///     () = import() => {}
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Cancel safety
    ///
    /// Cancel safe.
    pub async fn lost(&self) -> LostReason {
        loop {
            let lost = self.next_end();
            // Create the `lost` future before this check, because the future only sees losses that
            // happen after its creation.
            if let Some(reason) = self.stack().find_map(|lease| lease.inner().visible_state().loss()) {
                return reason;
            }
            lost.await;
        }
    }
}

impl fmt::Debug for Lease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Lease")
            .field("key", self.inner().key())
            .field("fence", &self.inner().fence)
            .field("state", &self.inner().visible_state())
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
