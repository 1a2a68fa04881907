//! Shared locks, permits and claims for two keys: grants, wait queues and notifications.
//!
//! A request and its reply are one step. A claim that has ended may start again.
//!
//! The model leaves out lost replies, clock drift and fencing tokens, which [`lease`](crate::lease)
//! covers. It also leaves out clients that ignore the wait queue, a holder set that is deleted
//! without its key, and different ttls. A cancelled waiter and an expired queue entry are the same
//! step. Waiters notice an expiry or a forced release by their own timers. In a cluster, a hold
//! ends and a waiter changes queues in one step.

mod actions;
mod lock;
mod properties;

pub use actions::Action;
pub use lock::Lock;

/// The maximum number of claims.
pub const MAX_CLAIMS: usize = 4;

/// A safeguard that a test can remove.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Safeguard {
    /// A claim with n permits is granted only if there are fewer than n holders.
    PermitsAreCounted,
    /// Holders that have expired are not counted.
    ExpiredAreNotCounted,
    /// A shared claim joins shared holders only.
    SharedComparesMode,
    /// A shared claim is refused while a claim of another mode is ahead of it in the queue.
    SharedChecksQueue,
    /// A claim that finds the key missing deletes the stale holder set.
    NewGroupDeletesOldSet,
    /// A renewal extends only an entry that has not expired.
    RenewalComparesTime,
    /// The last holder to leave deletes the key only if no other mode has taken it since.
    ReleaseComparesKey,
    /// Every change notifies the next eligible waiter, even if the lock is not free.
    EveryChangeNotifies,
    /// A claim keeps its priority when it moves from one lock's queue to another's.
    OldestFirst,
    /// In a cluster, a claim gives its first key back when the second one is refused.
    FirstKeyIsGivenBack,
    /// In a cluster, all claims take their keys in the same order.
    KeysHaveOneOrder,
}

/// How a claim wants to hold its locks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// As the only holder.
    Exclusive,
    /// Together with other shared holders.
    Shared,
    /// As one of at most this many holders.
    Permits(usize),
}

/// The model's configuration.
#[derive(Debug, Clone)]
pub struct Holders {
    /// Each claim's mode, and its keys in the order that the caller gave.
    pub claims: &'static [(Mode, &'static [usize])],
    /// Whether the two keys are on different cluster nodes.
    pub is_cluster: bool,
    /// The safeguard that is removed.
    pub without: Option<Safeguard>,
}

/// One state of the whole system.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct State {
    /// The two locks.
    pub locks: [Lock; 2],
    /// The claims.
    pub claims: [Claim; MAX_CLAIMS],
    /// The waiting claims, oldest first.
    pub order: Vec<usize>,
    /// In the last step, a claim overtook an older exclusive waiter.
    pub overtook: bool,
    /// In the last step, a waiter was given the lock.
    pub handed_off: bool,
}

/// The state of one claim.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Claim {
    /// The number of keys acquired. The claim counts as a holder once it has all its keys.
    pub taken: usize,
    /// The ticks until the lease expires. The countdown starts when the first key is granted.
    pub left: u8,
    /// The lock that the claim is queued for.
    pub queue: Option<usize>,
    /// Whether the waiting claim was woken, by a notification or by its timer.
    pub is_notified: bool,
    /// Whether the claim was refused a key and must still release its other key (cluster only).
    pub is_refused: bool,
    /// For each lock, whether an operator deleted the key while this claim held it.
    pub is_deleted: [bool; 2],
}

impl Holders {
    fn has(&self, safeguard: Safeguard) -> bool {
        self.without != Some(safeguard)
    }

    fn is_exclusive(&self, claim: usize) -> bool {
        self.claims[claim].0 == Mode::Exclusive
    }

    /// Returns how many holders claim `one` allows, or 0 if it conflicts with claim `other`.
    fn limit(&self, one: usize, other: usize) -> usize {
        match (self.claims[one].0, self.claims[other].0) {
            (Mode::Shared, Mode::Shared) => MAX_CLAIMS,
            (Mode::Permits(permits), Mode::Permits(_)) => permits,
            _ => usize::from(one == other),
        }
    }
}
