//! [`WaiterClaim`]: who must release a waiting call's claim.

use std::sync::{Arc, Weak};

use super::grant::Grant;
use crate::backend::Claim;

/// The claim of a waiting call, and what the server may store for it.
///
/// A claim is *stored* once the server may have a lock or a position for it. That happens in three
/// ways: a reply says so, a release names it as its successor, or a hand-off gives it a lease.
/// **Whoever takes a stored claim away must release it, or turn it into a lease.** It is taken away
/// by [`replace`](Self::replace), or together with its waiter.
///
/// A request in flight stores nothing yet. If the call ends meanwhile, the backend releases what a
/// cancelled request may have locked, and `request.rs` releases what a reply has come too late for.
pub(super) struct WaiterClaim {
    claim: Claim,
    is_stored: bool,
    request: RequestState,
    /// What `Successor::waiter` points to. It is cleared before the claim is released, so that a
    /// release that is still on its way adds no position for it.
    as_successor: Option<Arc<()>>,
    /// A lease that a hand-off has delivered, and that the call has not taken yet.
    handed_off: Option<Box<Grant>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum RequestState {
    /// The call has made no request with this claim.
    None,
    /// The request is for a contended lock, and waits for the background thread.
    Spawned,
    /// The request has begun. After the reply, the claim is stored or replaced.
    Sent,
}

impl WaiterClaim {
    pub(super) fn new(claim: Claim) -> Self {
        Self {
            claim,
            is_stored: false,
            request: RequestState::None,
            as_successor: None,
            handed_off: None,
        }
    }

    pub(super) fn get(&self) -> &Claim {
        &self.claim
    }

    /// Returns the claim if it is stored.
    pub(super) fn stored(&self) -> Option<&Claim> {
        self.is_stored.then_some(&self.claim)
    }

    /// Returns true if the claim is not stored, and no request is in flight.
    pub(super) fn is_idle(&self) -> bool {
        !self.is_stored && self.request == RequestState::None
    }

    /// Returns the claim to send. `is_contended` says that others want the lock too.
    pub(super) fn begin_request(&mut self, is_contended: bool) -> Claim {
        self.claim.is_contended |= is_contended;
        self.request = if self.claim.is_contended {
            RequestState::Spawned
        } else {
            RequestState::Sent
        };
        self.claim.value.stamp();
        self.claim.clone()
    }

    /// Called when a spawned request begins.
    pub(super) fn record_sent(&mut self) {
        self.request = RequestState::Sent;
    }

    /// Called when the reply says that the claim is stored.
    pub(super) fn record_stored(&mut self) {
        self.is_stored = true;
    }

    /// Ends a request, and continues with a new claim, so that a late release of the old one cannot
    /// end the call's future lease. Returns the old claim if it is stored.
    #[must_use = "a stored claim must be released"]
    pub(super) fn replace(&mut self, new: Claim) -> Option<Claim> {
        let old = std::mem::replace(self, Self::new(new));
        old.is_stored.then_some(old.claim)
    }

    /// Lets a release add the claim to the server's wait queue. Returns `None` if the server may
    /// know the claim already.
    ///
    /// A request that is only spawned does not count. It follows the release, so a newer call could
    /// otherwise get in between.
    pub(super) fn become_successor(&mut self) -> Option<Weak<()>> {
        if self.is_stored || self.request == RequestState::Sent {
            return None;
        }
        self.is_stored = true;
        Some(Arc::downgrade(self.as_successor.insert(Arc::new(()))))
    }

    /// Called when the waiter is removed.
    pub(super) fn withdraw_as_successor(&mut self) {
        self.as_successor = None;
    }

    /// Adopts the claim of a lease that is handed off. The waiter must be idle.
    pub(super) fn accept_hand_off(&mut self, grant: Grant) {
        self.claim = grant.lease.claim.clone();
        self.is_stored = true;
        self.handed_off = Some(Box::new(grant));
    }

    /// Returns the lease of a hand-off. Its claim stays stored until the waiter is removed.
    pub(super) fn take_hand_off(&mut self) -> Option<Box<Grant>> {
        self.handed_off.take()
    }
}
