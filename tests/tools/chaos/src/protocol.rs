//! The messages from a client process to its parent, one line of JSON each.

use serde_derive::{Deserialize, Serialize};

/// All times are from [`lock_tests::platform::now`]. An `id` identifies a hold within its process.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Line {
    /// A body has started.
    Started {
        id: u64,
        key: u64,
        fence: u64,
        requested: u64,
        granted: u64,
    },
    /// A body has ended with a valid lease.
    Ended { id: u64, at: u64 },
    /// A body has ended at `at`, and its lease was last considered valid at `until`.
    Lost {
        id: u64,
        until: u64,
        at: u64,
        cause: String,
    },
    /// A lease was lost before its body started, or the release found it lost.
    LostOutside { cause: String },
    /// A call for the overloaded lock has succeeded.
    Served,
    /// Another holder has the lock.
    Conflict,
    /// An acquire has ended without a reply.
    Unknown,
    /// An acquire has definitely failed, because the servers were unavailable.
    Unavailable,
    /// A release has timed out, and continues in the background.
    Unreleased,
    /// An error that no fault explains.
    Error(String),
    /// The client is about to exit normally.
    Exit,
}
