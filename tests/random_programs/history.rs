//! What the calls and bodies of a program have done so far.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use lock_runtime::Lease;
use lock_runtime::jobs::JobId;
use lock_tests::traces::Traces;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::functions::Lock;
use crate::program::Node;

#[derive(Default)]
pub(crate) struct History {
    /// With a real clock, a stall of the machine can cost a lease at any moment.
    pub(crate) has_real_clock: bool,
    pub(crate) calls: Vec<Call>,
    /// The number of calls whose future still exists, perhaps in the task of a shield.
    pub(crate) live_calls: usize,
    pub(crate) bodies: Vec<Body>,
    /// What bodies have started, and may not await.
    pub(crate) tasks: Vec<JoinHandle<()>>,
    pub(crate) closures: Vec<Closure>,
    pub(crate) lists: Vec<List>,
    pub(crate) forced: Vec<ForcedRelease>,
    /// The replicas whose shutdown has begun.
    pub(crate) shut_down: BTreeSet<usize>,
    /// The workers that have been told to stop.
    pub(crate) stopped: BTreeSet<WorkerId>,
    /// For each key with `once`, the body whose value a caller got first.
    pub(crate) results: BTreeMap<String, usize>,
    /// The pairs of calls that wait for each other now, and for how many checks they have.
    pub(crate) cycles: BTreeMap<(usize, usize), u32>,
    pub(crate) traces: Traces,
    pub(crate) broken_rules: BTreeSet<&'static str>,
    pub(crate) log: Vec<Event>,
}

pub(crate) struct Event {
    at: Instant,
    text: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct WorkerId {
    pub(crate) replica: usize,
    /// The number of workers that the replica had before.
    pub(crate) restarts: usize,
}

#[derive(Default)]
pub(crate) struct List {
    /// What `enqueue_all` has reported.
    pub(crate) enqueued: usize,
    pub(crate) in_doubt: usize,
    /// The position in the list of each job that has run.
    pub(crate) runs: Vec<usize>,
}

pub(crate) struct ForcedRelease {
    pub(crate) key: String,
    /// `None` without a reply. The request may then arrive at any later time.
    pub(crate) confirmed: Option<Instant>,
}

pub(crate) struct Call {
    pub(crate) node: Arc<Node>,
    /// The function's locks, less those that the call has gone on without.
    pub(crate) locks: Vec<Lock>,
    /// The body that has made the call.
    pub(crate) parent: Option<usize>,
    pub(crate) began: Instant,
    /// When the caller got its result, or dropped the call.
    pub(crate) caller_left: Option<Instant>,
    pub(crate) has_timed_out: bool,
    pub(crate) job_id: Option<JobId>,
    pub(crate) outcome: Outcome,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Outcome {
    NotReturned,
    Succeeded,
    Failed,
    Cached,
    Unlocked,
    Compensated,
    Skipped,
    Queued,
    Lost,
    Conflict,
    Deadlock,
    Reentered,
    /// An enclosing function would drop the call's compensation.
    CannotCompensate,
    ShutDown,
    Unavailable,
    OtherError,
}

impl Outcome {
    /// If no program reaches one of these, some rule has had nothing to check.
    pub(crate) const COMMON: [Self; 13] = [
        Self::NotReturned,
        Self::Succeeded,
        Self::Failed,
        Self::Cached,
        Self::Compensated,
        Self::Skipped,
        Self::Queued,
        Self::Lost,
        Self::Conflict,
        Self::Deadlock,
        Self::Reentered,
        Self::CannotCompensate,
        Self::ShutDown,
    ];
}

/// One run of a call's body. A job can have several.
pub(crate) struct Body {
    pub(crate) call: usize,
    pub(crate) replica: usize,
    /// `Some` if it runs as a job.
    pub(crate) worker: Option<WorkerId>,
    pub(crate) lease: Lease,
    pub(crate) state: BodyState,
    /// Whether a check has found that it must stop.
    pub(crate) is_known_lost: bool,
    /// When it was dropped halfway.
    pub(crate) dropped_at: Option<Instant>,
    pub(crate) compensation: Compensation,
    pub(crate) commit: Commit,
}

/// What a body knows about the commit of its tied transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Commit {
    NotSent,
    Sent {
        at: Instant,
        /// Whether another holder's body had started by then.
        is_superseded: bool,
    },
    Succeeded,
    Failed,
    /// The library has stopped the body without the outcome, although it had time to wait.
    Withheld,
}

/// The work of a body in `spawn_blocking`.
pub(crate) struct Closure {
    /// The bodies around it at its start, from the innermost.
    pub(crate) bodies: Vec<usize>,
    pub(crate) is_running: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BodyState {
    Running,
    Succeeded,
    Failed,
    /// A caller has given up, and has dropped it.
    Cancelled,
    /// The library has dropped it.
    Stopped,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Compensation {
    NotStarted,
    Started,
    Finished,
}

impl History {
    pub(crate) fn note(&mut self, text: String) {
        let at = Instant::now();
        self.log.push(Event { at, text });
    }

    pub(crate) fn check(&mut self, holds: bool, rule: &'static str) {
        if !holds {
            self.note(format!("BROKEN: {rule}"));
            self.broken_rules.insert(rule);
        }
    }

    pub(crate) fn call_of(&self, body: usize) -> &Call {
        &self.calls[self.bodies[body].call]
    }

    pub(crate) fn bodies_of(&self, call: usize) -> impl DoubleEndedIterator<Item = usize> {
        (0..self.bodies.len()).filter(move |body| self.bodies[*body].call == call)
    }

    /// Returns the body that the call has run itself, and not as a job.
    pub(crate) fn direct_body(&self, call: usize) -> Option<usize> {
        self.bodies_of(call).find(|body| self.bodies[*body].worker.is_none())
    }

    /// Returns the bodies in which the call was made, from the innermost.
    pub(crate) fn ancestors(&self, call: usize) -> impl Iterator<Item = usize> {
        std::iter::successors(self.calls[call].parent, |body| match self.bodies[*body].worker {
            // A job runs outside the body that has enqueued it.
            Some(_) => None,
            None => self.call_of(*body).parent,
        })
    }

    /// Returns the ancestors that still await the call. A shielded body outlives its caller.
    pub(crate) fn surrounding(&self, call: usize) -> Vec<usize> {
        let mut bodies = Vec::new();
        let mut inner = call;
        for body in self.ancestors(call) {
            if self.calls[inner].caller_left.is_some() {
                break;
            }
            bodies.push(body);
            inner = self.bodies[body].call;
        }
        bodies
    }

    pub(crate) fn ancestor_has(&self, call: usize, key: &str) -> bool {
        self.ancestors(call).any(|body| self.call_of(body).lock(key).is_some())
    }

    /// Returns true if the call may share this lock's lease with one of its ancestors.
    pub(crate) fn may_reenter(&self, call: usize, lock: &Lock) -> bool {
        lock.has("reentrant") && self.ancestor_has(call, &lock.key)
    }

    /// Returns true if a forced release may have hit the lease that the call has for `key`.
    pub(crate) fn may_be_forced(&self, call: usize, key: &str) -> bool {
        // The lease may be that of the outermost call with this key.
        let mut began = self.calls[call].began;
        for outer in self.ancestors(call).map(|body| self.call_of(body)) {
            if outer.lock(key).is_some() {
                began = outer.began;
            }
        }
        self.forced
            .iter()
            .any(|release| release.key == key && release.confirmed.is_none_or(|at| began <= at))
    }

    /// Returns true if something can have ended the lease that the call has for `key`.
    pub(crate) fn may_lose(&self, call: usize, key: &str) -> bool {
        if self.calls[call].has("reentrant") && self.ancestor_has(call, key) {
            return true;
        }
        let Some(lock) = self.calls[call].lock(key) else {
            return false;
        };
        let is_disturbed = self.has_real_clock || !self.shut_down.is_empty() || self.may_be_forced(call, key);
        is_disturbed || lock.has("max_hold") || lock.has("renew")
    }

    /// Returns true if the body's call, or one that has led to it, has `once`.
    pub(crate) fn is_inside_once(&self, body: usize) -> bool {
        let mut bodies = self.ancestors(self.bodies[body].call).chain([body]);
        bodies.any(|body| self.call_of(body).once_key().is_some())
    }

    pub(crate) fn is_holding(&self, body: usize) -> bool {
        self.bodies[body].state == BodyState::Running && self.bodies[body].lease.is_held()
    }

    /// Returns true if the body lacks its lease, and may not go on without it.
    pub(crate) fn must_stop(&self, body: usize) -> bool {
        !self.call_of(body).has("continue") && !self.is_holding(body)
    }

    /// Counts the warnings with this text that name the call's function.
    pub(crate) fn warnings(&self, text: &str, call: &Call) -> usize {
        let name = format!("::{}", call.node.function.name);
        let warnings = self.traces.warnings(text).into_iter();
        warnings
            .filter(|warning| warning.fields.get("function").ends_with(&name))
            .count()
    }
}

impl Call {
    pub(crate) fn has(&self, option: &str) -> bool {
        self.node.function.has(option)
    }

    pub(crate) fn lock(&self, key: &str) -> Option<&Lock> {
        self.locks.iter().find(|lock| lock.key == key)
    }

    /// Returns true if the call has asked for `key`, even if it has gone on without it.
    pub(crate) fn wants(&self, key: &str) -> bool {
        let locks = self.node.function.locks(self.node.keys);
        locks.iter().any(|lock| lock.key == key)
    }

    /// Returns the key under which the call's result is cached.
    pub(crate) fn once_key(&self) -> Option<&str> {
        let lock = self.locks.iter().find(|lock| lock.has("once"))?;
        Some(&lock.key)
    }
}

impl fmt::Display for History {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for event in &self.log {
            let time = event.at - self.log[0].at;
            writeln!(f, "{:8.3} {}", time.as_secs_f64(), event.text)?;
        }
        Ok(())
    }
}
