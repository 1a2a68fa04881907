//! [`State::Granted`] and [`State::Late`]: a grant becomes a lease, or the call starts over.

use super::{AcquireCall, Acquisition, State};
use crate::acquire::contended_keys::ContendedKeys;
use crate::acquire::grant::{Grant, Timing};
use crate::acquire::queue::LastReply;
use crate::error::LockError;
use crate::lease::handle::LeaseHandle;

impl AcquireCall<'_> {
    pub(super) fn start_lease(&self, grant: Grant) -> Result<State, LockError> {
        let now = self.now();
        if !grant.is_usable(now, &self.options.lease) {
            self.leave();
            return Ok(State::Late(grant.timing()));
        }
        let granted = LastReply::Granted {
            holder: grant.lease.claim.value.clone(),
            at: now,
            deadline: grant.lease.deadline,
            quiet_until: grant.quiet_until(),
        };
        // The waiter makes a shutdown wait, so keep it until the lease does that.
        let waiter = self.with(|queues| {
            queues.record(self.id, granted, grant.room);
            queues.remove(self.id)
        })?;
        debug_assert!(
            waiter.claim.is_stored() && waiter.claim.get().value.token == grant.lease.claim.value.token,
            "a lease takes over its waiter's claim, which nobody has released"
        );
        let mut lease = grant.lease;
        if lease.claim.is_contended {
            lease.local_position = waiter.position_to_abandon();
        }
        lease.granted_at = now;
        lease.next_renewal = lease.next_renewal.map(|due| due.max(now));
        let leases = &self.acquirer.active_leases;
        match LeaseHandle::start(leases, lease, self.options, &self.telemetry, self.limits.started) {
            Some(handle) => Ok(State::Done(Acquisition::Lease(handle))),
            None => Err(self.shut_down()),
        }
    }

    /// Arrives again, at the back of the queue. Otherwise a caller that always misses its grant
    /// would starve the other waiters.
    pub(super) fn start_over(&mut self, timing: Timing) -> Result<State, LockError> {
        let now = self.now();
        self.position = None;
        self.contended = ContendedKeys::default();
        self.arrive(now)?;
        let next = self.limits.after_late_grant(timing, now);
        self.retry_or_return(next, self.late_grant())
    }
}
