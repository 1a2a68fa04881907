//! The messages between the driver and a worker, one line of JSON each.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::report::Failures;

/// The input of one worker.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Workload {
    pub(crate) client: Kind,
    /// The URLs of the servers. With more than one, the client uses Redlock.
    pub(crate) servers: Vec<String>,
    /// The round-trip time to `servers`; zero on loopback.
    pub(crate) rtt: Duration,
    pub(crate) task: Task,
}

impl Workload {
    /// Returns the extra time to hold a lock, so that a new waiter's request reaches the server.
    pub(crate) fn time_to_enqueue(&self) -> Duration {
        self.rtt * 4
    }
}

/// The last message of a worker that has failed.
#[derive(Serialize, Deserialize)]
pub(crate) struct Aborted {
    pub(crate) error: String,
}

impl Aborted {
    /// Returns an error if `line` is an `Aborted` message, and the line itself otherwise.
    pub(crate) fn check(line: String) -> anyhow::Result<String> {
        match serde_json::from_str(&line) {
            Ok(Aborted { error }) => Err(anyhow::Error::msg(error)),
            Err(_) => Ok(line),
        }
    }
}

/// The library, and how it is used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Kind {
    /// A hand-written lock with `SET NX PX` and `EVALSHA`, which polls every 10 ms.
    Raw,
    /// This library, through `#[distributed_lock]`.
    Ours,
    /// Like `Ours`, but with hand-offs within the process disabled.
    OursWithoutHandOff,
    /// `manager.lock(key).acquire()` and `release()`.
    OursByHand,
    /// Like `OursByHand`, with `permits(4)`.
    OursWithPermits,
    /// Like `OursByHand`, with `shared()`. Each task has its own key.
    OursSharedKeys,
    /// Like `OursByHand`, with `shared()`. All tasks use one key.
    OursSharedKey,
    Rslock,
    /// rslock with a retry delay of 0 to 10 ms, instead of its default of 0 to 200 ms.
    RslockTuned,
    DistributedLock,
}

/// The calls that a worker makes.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Task {
    /// One task makes sequential calls on rotating keys.
    Sequential { warm: u32, cycles: u32 },
    /// Many tasks with a key each.
    OwnKeys { tasks: u32, time: Duration },
    /// Many tasks contend for one key. `each` is the number of calls per task.
    OneKey {
        tasks: u32,
        each: u32,
        body_microseconds: u64,
    },
    /// Repeatedly releases a lock for which another process waits.
    HandOff { warm: u32, times: u32 },
    /// Waits for the lock that a `HandOff` worker releases.
    Wait,
    /// Holds leases without using them.
    Renewal { leases: u32, ttl: u64, seconds: u64 },
}

/// The output of one worker.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Outcome {
    /// The measured times, in microseconds.
    pub(crate) samples: Vec<f64>,
    /// The start and end of each body, in nanoseconds of the monotonic clock.
    pub(crate) bodies: Vec<(u64, u64)>,
    /// How many calls succeeded.
    pub(crate) count: u64,
    /// The wall-clock time of the measurement, in nanoseconds.
    pub(crate) wall: u64,
    /// The CPU time used during the measurement, in nanoseconds.
    pub(crate) processor: u64,
    /// The number of late renewals and lost leases.
    pub(crate) late: u64,
    /// The calls that failed.
    pub(crate) failures: Failures,
}
