//! [`NewLease`]: what a lease begins with, and how its times follow from a request.

use std::time::Duration;

use crate::backend::Claim;
use crate::background::clock::{BootInstant, nanos};
use crate::fence::Fence;
use crate::options::LeaseOptions;

pub(crate) struct NewLease {
    pub(crate) claim: Claim,
    pub(crate) fence: Fence,
    /// The lease is valid before this moment.
    pub(crate) deadline: BootInstant,
    /// `None` if renewal is turned off.
    pub(crate) next_renewal: Option<BootInstant>,
    /// When the grant or hand-off arrived. `AcquireCall::start_lease` replaces it with the time at
    /// which the call takes the lease.
    pub(crate) granted_at: BootInstant,
    /// `None` allows no hand-off: the lease is released to the backend.
    pub(crate) hand_offs: Option<Box<HandOffBudget>>,
    /// The time of the local position that the call abandons if its body is cancelled.
    pub(crate) local_position: Option<BootInstant>,
}

impl NewLease {
    /// Makes the first renewal due at `at`, unless it is due earlier.
    pub(crate) fn renew_by(&mut self, at: BootInstant) {
        self.next_renewal = Some(self.next_renewal.map_or(at, |due| due.min(at)));
    }
}

/// Limits how often a lease may be handed to waiters of this process.
#[derive(Debug, Clone, Copy)]
pub(crate) struct HandOffBudget {
    /// The number of hand-offs left. Each one needs a new fencing token, and the server reserved
    /// only a limited number when it granted the lock.
    pub(crate) left: u64,
    /// The grant's first fencing token. The server knows the lock by it, because it sees no
    /// hand-off.
    #[cfg_attr(not(feature = "postgres"), expect(dead_code, reason = "only a tie needs it"))]
    pub(crate) first: Fence,
    /// When the reserved fencing tokens were requested. A call that began later gets no hand-off:
    /// the server may have lost the lock and issued a larger token before that call began.
    pub(crate) requested_at: BootInstant,
    /// Hand-offs stop at this time, so that other processes get a chance to acquire the lock.
    pub(crate) until: BootInstant,
}

/// Returns the deadline of a lease requested at `sent`. That is `sent + ttl`, minus 1% of the ttl
/// for clock drift and 2 ms for clock resolution. See the Redis documentation, "Distributed locks".
pub(crate) fn deadline(sent: BootInstant, ttl: Duration) -> BootInstant {
    const GRAIN: u64 = 2_000_000;
    let ttl = nanos(ttl);
    sent.plus_nanos(ttl.saturating_sub(ttl / 100 + GRAIN))
}

/// Returns the time of the next renewal, or `None` if renewal is turned off. The time is moved
/// earlier by up to a tenth of the renewal interval, so that leases granted together are not always
/// renewed together.
pub(crate) fn next_renewal(sent: BootInstant, options: &LeaseOptions) -> Option<BootInstant> {
    let period = nanos(options.renew_every?);
    let early = fastrand::u64(0..=period / 10);
    Some(sent.plus_nanos(period - early))
}
