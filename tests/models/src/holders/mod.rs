//! Locks with more than one holder, and claims for two keys: who gets a lock, who waits, and who is
//! told when.
//!
//! A request and its reply are one step. A claim that has ended may begin anew, so there is no end
//! of claims.
//!
//! The model leaves out what [`lease`](crate::lease) has: lost replies, clocks that differ, fencing
//! tokens. It also leaves out clients that take a free key without a look at the queue, a set that
//! is deleted without its key, and different ttls. A cancelled waiter and a queue position that
//! expires are the same step. Waiters have timers: what comes of time or of an operator, they find
//! by themselves. In a cluster, a hold ends and a waiter changes queues in one step.

mod lock;
mod moves;
mod properties;

pub use lock::Lock;
pub use moves::Move;

/// How many claims there may be at a time.
pub const MOST: usize = 4;

/// A rule that can be taken out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Safeguard {
    /// A claim with n permits joins fewer than n holders, not n.
    PermitsAreCounted,
    /// Holders that have expired are not counted.
    ExpiredAreNotCounted,
    /// A shared claim joins shared holders only.
    SharedComparesMode,
    /// A shared claim is refused while a claim of another mode waits before it.
    SharedLooksAtQueue,
    /// A claim that finds no key deletes the set of earlier holders before it starts a new one.
    NewGroupDeletesOldSet,
    /// A renewal extends only an entry that has not expired.
    RenewalComparesTime,
    /// The last one that leaves a set deletes the key only if it is that group's.
    ReleaseComparesKey,
    /// Each change tells the next waiter that can have the lock, not only one that leaves the lock
    /// free.
    EveryChangeTells,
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
    /// With nobody beside it.
    Alone,
    /// Beside other shared holders.
    Shared,
    /// As one of at most so many holders with permits.
    Permits(usize),
}

/// What is asked for, and what is taken out.
#[derive(Debug, Clone)]
pub struct Holders {
    /// The claims: the mode, and the keys in the caller's order.
    pub claims: &'static [(Mode, &'static [usize])],
    /// The two keys are on two nodes.
    pub is_cluster: bool,
    /// The rule that is taken out.
    pub without: Option<Safeguard>,
}

/// One state of everything.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct World {
    /// The two locks.
    pub locks: [Lock; 2],
    /// The claims.
    pub claims: [Claim; MOST],
    /// The claims that were refused and do not hold their locks yet, the oldest first.
    pub order: Vec<usize>,
    /// In the last step, somebody came to hold before a claim that had waited longer to be alone.
    pub passed_over: bool,
    /// In the last step, a waiter was given the lock.
    pub handed_off: bool,
}

/// One claim on its way.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Claim {
    /// How many of its keys it has taken. With all of them it holds, or has lost them without
    /// having noticed.
    pub taken: usize,
    /// The ticks until its deadline, which counts from its first key.
    pub left: u8,
    /// The lock in whose queue it is.
    pub queue: Option<usize>,
    /// It is in a queue and about to ask: it was told to, or its timer has run out.
    pub is_told: bool,
    /// In a cluster: it was refused, and has not yet given back what it has taken.
    pub is_refused: bool,
    /// The locks whose key an operator has deleted under it.
    pub is_deleted: [bool; 2],
}

impl Holders {
    fn has(&self, safeguard: Safeguard) -> bool {
        self.without != Some(safeguard)
    }

    fn is_alone(&self, claim: usize) -> bool {
        self.claims[claim].0 == Mode::Alone
    }

    /// How many may hold a lock together, in the eyes of the one claim, if the other one is among
    /// them.
    fn limit(&self, one: usize, other: usize) -> usize {
        match (self.claims[one].0, self.claims[other].0) {
            (Mode::Shared, Mode::Shared) => MOST,
            (Mode::Permits(permits), Mode::Permits(_)) => permits,
            _ => usize::from(one == other),
        }
    }
}
