//! The messages between the driver and a worker, one line of JSON each.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::report::Failures;

/// The input of one worker.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Workload {
    pub(crate) client: Kind,
    /// The URLs of the servers; several: a majority of them.
    pub(crate) servers: Vec<String>,
    /// The round-trip time to `servers`; zero on loopback.
    pub(crate) rtt: Duration,
    pub(crate) task: Task,
}

impl Workload {
    /// How much longer than on loopback a lock must be held, so that a new waiter has reached the
    /// server by then.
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
    /// Returns a line of a process, or the error that it reports.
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
    /// SET NX PX and EVALSHA on one connection. It polls every 10 ms.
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
    /// Many tasks with a key each.
    OwnKeys { tasks: u32, time: Duration },
    /// Many tasks with one key, which make `each` calls each.
    OneKey {
        tasks: u32,
        each: u32,
        body_microseconds: u64,
    },
    /// Repeatedly releases a lock for which another process waits.
    HandOff { warm: u32, times: u32 },
    /// The waiter of `HandOff`.
    Wait,
    /// Holds leases without using them.
    Renewal { leases: u32, ttl: u64, seconds: u64 },
}

/// The output of one worker.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Outcome {
    /// The measured times, in microseconds.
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
