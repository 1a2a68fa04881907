//! The trait for backends that store the last success of a periodic job.

use std::time::Duration;

use super::BackendFuture;

/// Keeps one record for each periodic job, under the name of the job's lock.
pub(crate) trait ScheduleStore: Send + Sync {
    /// Reads the server's clock and the job's last success in one step.
    fn status<'a>(&'a self, name: &'a str, timeout: Duration) -> BackendFuture<'a, ScheduleStatus>;

    /// Records a successful run, unless the run for the same or a later tick (due time) is already
    /// recorded. This is safe even after the job's lock was lost: the run did succeed, so the
    /// record only keeps other replicas from repeating it.
    fn record<'a>(&'a self, name: &'a str, success: &'a NewSuccess, timeout: Duration) -> BackendFuture<'a, ()>;

    /// Deletes the record. Returns true if there was one.
    #[cfg(feature = "once")]
    fn forget<'a>(&'a self, name: &'a str, timeout: Duration) -> BackendFuture<'a, bool>;
}

pub(crate) struct ScheduleStatus {
    /// The server's time, in milliseconds since 1970.
    pub(crate) now_ms: u64,
    pub(crate) last: Option<LastSuccess>,
}

pub(crate) struct NewSuccess {
    pub(crate) tick_ms: u64,
    pub(crate) period_ms: u64,
    pub(crate) owner: String,
    /// How long the server keeps the record.
    pub(crate) retention_ms: u64,
}

/// The last successful run of a periodic job. Times are milliseconds since 1970, by the server's
/// clock.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LastSuccess {
    pub(crate) tick_ms: u64,
    pub(crate) finished_ms: u64,
    pub(crate) period_ms: u64,
    /// The owner label of the replica that ran the job.
    pub(crate) owner: String,
}

impl LastSuccess {
    /// Parses a stored record of the form `<tick_ms> <finished_ms> <period_ms> <owner>`.
    pub(crate) fn parse(record: &str) -> Option<Self> {
        let mut fields = record.splitn(4, ' ');
        let mut number = || fields.next()?.parse().ok();
        Some(Self {
            tick_ms: number()?,
            finished_ms: number()?,
            period_ms: number()?,
            owner: fields.next()?.to_owned(),
        })
    }
}
