//! Observes all leases and servers at the true time, and checks the invariants.

mod allowance;
mod invariants;
mod mode;
mod requests;
mod tally;
mod votes;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

pub use allowance::Allowance;
use lock_runtime::{Key, Lease, LostReason};
pub use mode::Mode;
pub use tally::Tally;

use votes::Votes;

use crate::server::{Holder, SessionId};
use crate::trace::Trace;

/// The index of a hold within a run.
pub type HoldId = usize;

/// The state of a run, as seen from outside.
pub struct Observer {
    /// All events.
    pub trace: Trace,
    /// The number of events of each kind.
    pub tally: Tally,
    /// The faults that exceed the library's assumptions, and excuse a violation.
    pub allowance: Allowance,
    /// The violations, in order of time.
    pub violations: Vec<String>,
    /// The number of servers that must have a lease.
    quorum: usize,
    holds: Vec<Hold>,
    /// The locks that the servers have granted.
    votes: Votes,
    /// Locks that were taken with `SET` and still lack a fencing token, by server and connection.
    unfenced: BTreeMap<(usize, SessionId), Vec<Holder>>,
    /// The time at which each claim first got a position in the queue of waiters.
    waited: BTreeMap<Vec<u8>, Duration>,
    /// The machines on which a process was killed, and the times.
    kills: Vec<(usize, Duration)>,
    /// The time at which each machine's last manager began its shutdown.
    shutdowns: BTreeMap<usize, Duration>,
    /// The excused violations, so that each counts once.
    excused: BTreeSet<(String, Vec<HoldId>)>,
    /// The resource behind each lock.
    resources: BTreeMap<String, Resource>,
}

/// What a lock protects.
#[derive(Default)]
struct Resource {
    /// The highest fencing token of an exclusive holder.
    exclusive: u64,
    /// The highest fencing token of a reader or a permit holder. These have no order among
    /// themselves.
    shared: u64,
}

/// One hold, as the observer knows it.
struct Hold {
    machine: usize,
    /// The keys of all locks in this hold.
    keys: Vec<String>,
    mode: Mode,
    fence: u64,
    /// The lease, or `None` after the hold has ended.
    lease: Option<Lease>,
    /// The claim that the servers have stored for it.
    value: Option<Vec<u8>>,
    /// The time at which the acquire began.
    requested: Duration,
    /// The time at which the process got the lease.
    granted: Duration,
    /// The lease is valid at least until this time.
    valid_until: Duration,
    /// The time at which its holder released it.
    ended: Option<Duration>,
    /// The time at which its holder was notified of a loss, and the reason.
    lost: Option<(Duration, LostReason)>,
    /// Whether its fencing token has been checked against the servers.
    is_counted: bool,
}

impl Hold {
    /// Returns a key that both holds have, if any.
    fn common_key<'a>(&'a self, other: &Self) -> Option<&'a String> {
        self.keys.iter().find(|key| other.keys.contains(key))
    }

    /// Whether both may hold a lock at the same time. Two holds of one claim always conflict.
    fn is_compatible(&self, other: &Self) -> bool {
        self.mode.is_compatible(other.mode) && (self.value.is_none() || self.value != other.value)
    }

    /// Whether its holder considers it valid at the true time `at`.
    fn is_claimed(&self, at: Duration) -> bool {
        self.ended.is_none_or(|ended| at < ended)
            && self.lost.is_none_or(|(lost, _)| at < lost)
            && at < self.valid_until
    }
}

impl Observer {
    /// An observer of a run with this many servers.
    pub fn new(servers: usize, beyond: bool, printed: bool) -> Self {
        Self {
            trace: Trace::new(printed),
            tally: Tally::default(),
            allowance: Allowance::new(servers, beyond),
            violations: Vec::new(),
            quorum: servers / 2 + 1,
            holds: Vec::new(),
            votes: Votes::new(servers / 2 + 1),
            unfenced: BTreeMap::new(),
            waited: BTreeMap::new(),
            kills: Vec::new(),
            shutdowns: BTreeMap::new(),
            excused: BTreeSet::new(),
            resources: BTreeMap::new(),
        }
    }

    /// Records that a server granted a lock or fencing tokens to a claim. `fences` may be empty.
    pub fn voted(&mut self, server: usize, lock: &[u8], claim: &[u8], fences: Range<u64>, at: Duration) {
        self.votes.add(server, lock, claim, fences, at);
    }

    /// Records that a claim joined the holders of a shared lock or a semaphore.
    pub fn joined(&mut self, lock: &[u8], claim: &[u8]) {
        self.votes.join(lock, claim);
    }

    /// Records that a server executed a release. `found` tells whether the claim held the lock.
    pub fn released(&mut self, server: usize, lock: &[u8], claim: &[u8], found: bool, at: Duration) {
        self.votes.release(server, lock, claim, found, at);
    }

    /// Records that a claim joined a wait queue.
    pub fn waits(&mut self, claim: &[u8], at: Duration) {
        self.waited.entry(claim.to_vec()).or_insert(at);
    }

    /// Whether the claim's process was killed after the claim joined a wait queue.
    fn died_waiting(&self, claim: &[u8]) -> bool {
        let of = |machine: usize| claim.ends_with(format!(" m{machine}").as_bytes());
        let since = self.waited.get(claim);
        since.is_some_and(|since| self.kills.iter().any(|(machine, at)| of(*machine) && since <= at))
    }

    /// Records that a machine started to shut down its manager.
    pub fn shuts_down(&mut self, machine: usize, at: Duration) {
        self.shutdowns.insert(machine, at);
    }

    /// Records and checks a new lease. `requested` is the time at which the acquire began.
    pub fn granted(&mut self, machine: usize, lease: &Lease, mode: Mode, requested: Duration, at: Duration) -> HoldId {
        let keys: Vec<_> = lease.keys().iter().map(Key::to_string).collect();
        let fence = lease.fence().get();
        let remaining = lease.remaining();
        let id = self.holds.len();
        self.trace.add(
            at,
            &format!(
                "m{machine} holds {} as {id}, {mode:?}, fence {fence}, for {remaining:?}",
                keys.join(" and ")
            ),
        );
        self.tally.acquired += 1;
        self.tally.several += u64::from(keys.len() > 1);
        let locks: Vec<_> = keys.iter().map(|key| lock_of(key)).collect();
        let value = self.votes.claim(&locks, machine, fence);
        // After a hand-off, the server's grant is older than this call, so use the earlier time.
        let granted = value
            .as_ref()
            .and_then(|claim| locks.iter().filter_map(|lock| self.votes.last(lock, claim)).min());
        let requested = granted.map_or(requested, |granted| requested.min(granted));
        let hold = Hold {
            machine,
            keys,
            mode,
            fence,
            lease: Some(lease.clone()),
            value,
            requested,
            granted: at,
            valid_until: at + remaining,
            ended: None,
            lost: None,
            is_counted: false,
        };
        self.check_grant(&hold, at);
        self.holds.push(hold);
        id
    }

    /// Records that the holder released its lease. Later calls do nothing, and do not call `at`.
    pub fn ended(&mut self, id: HoldId, at: impl FnOnce() -> Duration) {
        if self.holds[id].ended.is_none() {
            let at = at();
            self.trace.add(at, &format!("m{} ends {id}", self.holds[id].machine));
            self.holds[id].ended = Some(at);
            self.holds[id].lease = None;
        }
    }

    /// Records that the holder was notified of a lost lease.
    pub fn lost(&mut self, id: HoldId, reason: LostReason, at: Duration) {
        let hold = &mut self.holds[id];
        if hold.ended.is_some() || hold.lost.is_some() {
            return;
        }
        hold.lost = Some((at, reason));
        self.trace.add(at, &format!("m{} loses {id}: {reason:?}", hold.machine));
        self.tally.lose(reason);
    }

    /// Records that a body was cancelled by a lost lease, which can precede the call to `lost`.
    pub fn stopped(&mut self, id: HoldId, reason: LostReason, at: Duration) {
        if self.holds[id].lost.is_none() {
            self.trace.add(
                at,
                &format!("m{} was stopped in {id}: {reason:?}", self.holds[id].machine),
            );
            self.tally.lose(reason);
        }
    }

    /// Whether the hold has ended or was lost.
    pub fn is_over(&self, id: HoldId) -> bool {
        self.holds[id].lease.is_none() || self.holds[id].lost.is_some()
    }

    /// Records that a process was killed, which ends all its holds.
    pub fn killed(&mut self, machine: usize, at: Duration) {
        self.kills.push((machine, at));
        for id in 0..self.holds.len() {
            if self.holds[id].machine == machine {
                self.ended(id, || at);
            }
        }
    }

    /// Simulates a write to the protected resource, and returns whether its fencing token was
    /// accepted. `checked` means that the body has just verified its lease.
    pub fn write(&mut self, id: HoldId, checked: bool, at: Duration) -> bool {
        let (fence, mode) = (self.holds[id].fence, self.holds[id].mode);
        for key in self.holds[id].keys.clone() {
            let resource = self.resources.entry(key).or_default();
            let highest = match mode {
                Mode::Exclusive => resource.exclusive.max(resource.shared),
                Mode::Shared | Mode::Permits(_) => resource.exclusive,
            };
            if fence < highest {
                self.tally.refused += 1;
                let text = format!("hold {id} writes with fence {fence}, after {highest} has written");
                self.trace.add(at, &text);
                if checked {
                    self.fault(at, &[id], "a valid lease's write was refused", &text);
                }
                return false;
            }
            match mode {
                Mode::Exclusive => resource.exclusive = fence,
                Mode::Shared | Mode::Permits(_) => resource.shared = resource.shared.max(fence),
            }
        }
        true
    }

    /// Records a violation.
    pub fn violation(&mut self, at: Duration, text: &str) {
        let text = format!("at {:.3} ms: {text}", at.as_secs_f64() * 1_000.0);
        self.trace.add(at, &format!("VIOLATION {text}"));
        self.violations.push(text);
    }

    /// Records a violation, unless clock drift or data loss excuse it.
    fn fault(&mut self, at: Duration, holds: &[HoldId], what: &str, text: &str) {
        let spans = holds
            .iter()
            .map(|id| (self.holds[*id].requested, self.holds[*id].granted));
        let from = spans.clone().map(|(requested, _)| requested).min().unwrap_or(at);
        if self.allowance.covers(from, at) {
            // Count an excused violation once, although every step detects it again.
            if self.excused.insert((what.to_owned(), holds.to_vec())) {
                self.tally.allowed += 1;
                self.trace.add(at, &format!("allowed: {what}: {text}"));
            }
        } else {
            self.violation(at, &format!("{what}: {text}"));
        }
    }
}

/// The name of a lock on the servers.
fn lock_of(key: &str) -> Vec<u8> {
    format!("lock:{key}").into_bytes()
}
