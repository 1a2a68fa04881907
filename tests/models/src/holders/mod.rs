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
    /// A claim with n permits joins fewer than n holders, not n.
    PermitsAreCounted,
    /// Holders that have expired are not counted.
    ExpiredAreNotCounted,
    /// A shared claim joins shared holders only.
    SharedComparesMode,
    /// A shared claim is refused while a claim of another mode waits before it.
    SharedChecksQueue,
    /// A claim that finds no key deletes the set of earlier holders before it starts a new one.
    NewGroupDeletesOldSet,
    /// A renewal extends only an entry that has not expired.
    RenewalComparesTime,
    /// The last one that leaves a set deletes the key only if it is that group's.
    ReleaseComparesKey,
    /// Every change notifies the next eligible waiter, even if the lock is not free.
    EveryChangeNotifies,
    /// A claim that goes from one queue to another is not refused because of waiters that came
    /// after it.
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

/// The claims, and the removed safeguard.
#[derive(Debug, Clone)]
pub struct Holders {
    /// The claims: the mode, and the keys in the caller's order.
    pub claims: &'static [(Mode, &'static [usize])],
    /// The two keys are on two nodes.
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
    /// The claims that were refused and do not hold their locks yet, the oldest first.
    pub order: Vec<usize>,
    /// In the last step, a claim overtook an older exclusive waiter.
    pub overtook: bool,
    /// In the last step, a waiter was given the lock.
    pub handed_off: bool,
}

/// The state of one claim.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Claim {
    /// The number of keys that it has acquired. With all of them it is a holder, though it may have
    /// lost them unnoticed.
    pub taken: usize,
    /// The ticks until its deadline, which counts from its first key.
    pub left: u8,
    /// The lock in whose queue it is.
    pub queue: Option<usize>,
    /// It is in a queue, and was notified or its timer has fired.
    pub is_notified: bool,
    /// In a cluster: it was refused, and has not yet given back what it has taken.
    pub is_refused: bool,
    /// The locks whose key an operator has deleted under it.
    pub is_deleted: [bool; 2],
}

impl Holders {
    fn has(&self, safeguard: Safeguard) -> bool {
        self.without != Some(safeguard)
    }

    fn is_exclusive(&self, claim: usize) -> bool {
        self.claims[claim].0 == Mode::Exclusive
    }

    /// The number of holders that claim `one` allows if `other` is among them.
    fn limit(&self, one: usize, other: usize) -> usize {
        match (self.claims[one].0, self.claims[other].0) {
            (Mode::Shared, Mode::Shared) => MAX_CLAIMS,
            (Mode::Permits(permits), Mode::Permits(_)) => permits,
            _ => usize::from(one == other),
        }
    }
}
