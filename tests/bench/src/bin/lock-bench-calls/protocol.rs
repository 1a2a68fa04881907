//! What the driver asks of `lock-bench-calls`, and what that answers: a line of JSON each.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// What one process does. It answers with one [`Measurement`] for each step.
#[derive(Serialize, Deserialize)]
pub(crate) struct Plan {
    pub(crate) url: String,
    pub(crate) namespace: String,
    pub(crate) call: Call,
    pub(crate) steps: Vec<Step>,
    /// How long each step starts calls.
    pub(crate) time: Duration,
}

/// Which annotated function is called.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Call {
    /// Each caller has its own key.
    OwnKey,
    /// All callers want one key.
    OneKey,
    /// All callers want one of 30 permits.
    Permits,
    /// Each caller reads its own key.
    Shared,
    /// All callers read one key.
    SharedOneKey,
    /// Each caller has two keys of its own.
    TwoKeys,
    /// Each caller has a key of its own, and one that all have in common.
    CommonKey,
    /// Each call stores a result under a new key.
    Once,
    /// A worker runs the jobs of 300 keys.
    Job,
}

/// How calls arrive.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) enum Step {
    /// A closed loop: so many tasks, each of which calls again when its call has ended.
    Tasks(u32),
    /// An open loop: so many calls a second, whether or not earlier ones have ended.
    Rate(u32),
}

/// The result of one step.
#[derive(Serialize, Deserialize)]
pub(crate) struct Measurement {
    /// Calls that succeeded, up to the end of the last one.
    pub(crate) completed: u64,
    /// From the start of the first call to the end of the last one.
    pub(crate) elapsed: Duration,
    /// Of the calls that succeeded. In an open loop a call's time starts when it was due.
    pub(crate) p99: Option<Duration>,
    pub(crate) failed: u64,
    /// The error of one failed call.
    pub(crate) error: Option<String>,
}
