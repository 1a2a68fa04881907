//! What the driver asks of a process, and what that answers: a line of JSON each.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::report::Failures;

/// What one process does.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Job {
    pub(crate) client: Kind,
    /// The URLs of the servers; several: a majority of them.
    pub(crate) servers: Vec<String>,
    /// The round-trip time to `servers`; zero on loopback.
    pub(crate) rtt: Duration,
    pub(crate) task: Task,
}

impl Job {
    /// How much longer than on loopback a lock must be held, so that a new waiter has reached the
    /// server by then.
    pub(crate) fn time_to_enqueue(&self) -> Duration {
        self.rtt * 4
    }
}

/// The last line of a process that cannot do its job.
#[derive(Serialize, Deserialize)]
pub(crate) struct Aborted {
    pub(crate) error: String,
}

impl Aborted {
    /// Returns a line of a process, or the error that it reports.
    pub(crate) fn check(line: String) -> anyhow::Result<String> {
        match serde_json::from_str(&line) {
            Ok(Aborted { error }) => Err(anyhow::Error::msg(error)),
            Err(_) => Ok(line),
        }
    }
}

/// With which library, and how.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Kind {
    /// SET NX PX and EVALSHA over one connection; polls each 10 ms. With several servers: asks all,
    /// waits for all.
    Raw,
    /// The attribute.
    Ours,
    /// The attribute, without handing a lock over inside the process.
    OursWithoutHandOff,
    /// `manager.lock(key).acquire()` and `release()`.
    OursByHand,
    /// The same with `permits(4)`.
    OursWithPermits,
    /// The same with `shared()`, each task on its own key.
    OursSharedKeys,
    /// The same with `shared()`, all tasks on one key.
    OursSharedKey,
    Rslock,
    /// rslock with a retry after 0 to 10 ms in place of 0 to 200.
    RslockTuned,
    DistributedLock,
}

/// The workload.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Task {
    /// One task, one call after the other, on rotating keys.
    Sequential { warm: u32, cycles: u32 },
    /// Many tasks, each with its own key, for so long.
    OwnKeys { tasks: u32, time: Duration },
    /// Many tasks, one key, so many calls for each; 0: an empty body.
    OneKey {
        tasks: u32,
        each: u32,
        body_microseconds: u64,
    },
    /// Holds the lock while another process waits for it, so many times.
    HandOff { warm: u32, times: u32 },
    /// The other process.
    Wait,
    /// Holds so many leases for so long.
    Renewal { leases: u32, ttl: u64, seconds: u64 },
    /// Renews so many leases, each by its own EVALSHA, so many times.
    RenewEach { leases: u32, times: u32 },
}

/// What came out.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Outcome {
    /// Microseconds: of calls, of waits, of hand-offs; what the row is about.
    pub(crate) samples: Vec<f64>,
    /// Nanoseconds of the monotonic clock: when each body began and ended.
    pub(crate) bodies: Vec<(u64, u64)>,
    /// How many calls succeeded.
    pub(crate) count: u64,
    /// Nanoseconds from the beginning to the end.
    pub(crate) wall: u64,
    /// Nanoseconds of processor time in between.
    pub(crate) processor: u64,
    /// Warnings that a renewal is late, or that a lease is lost.
    pub(crate) late: u64,
    /// The calls that failed.
    pub(crate) failures: Failures,
}
