//! The trait for backends that store the records of periodic jobs.

use std::time::Duration;

use super::BackendFuture;

/// The server's time, and a record.
pub(crate) type TimedRecord = (u64, Option<Record>);

/// Keeps one record of each kind for a periodic job, under the name of the job's lock. Times are
/// milliseconds since 1970, by the server's clock.
pub(crate) trait ScheduleBackend: Send + Sync {
    fn read<'a>(&'a self, name: &'a str, kind: RecordKind, timeout: Duration) -> BackendFuture<'a, TimedRecord>;

    /// Replaces the record, unless the stored record has a larger number. A late or repeated write
    /// is therefore harmless.
    fn write<'a>(&'a self, name: &'a str, record: &'a NewRecord, timeout: Duration) -> BackendFuture<'a, ()>;

    /// Deletes the record of this kind, or the cached result of `once` if `kind` is `None`. Returns
    /// true if there was one.
    #[cfg(feature = "once")]
    fn forget<'a>(&'a self, name: &'a str, kind: Option<RecordKind>, timeout: Duration) -> BackendFuture<'a, bool>;
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum RecordKind {
    /// The cron expression, or the period in ms. Its number is the start of the latest replica
    /// that has changed the text.
    Definition,
    /// The last successful run. Its number is the tick, and its text the owner label.
    Success,
    /// The last attempt. Its number grows with each write, and its text is an `Attempt`.
    Attempt,
}

impl RecordKind {
    pub(crate) const ALL: [Self; 3] = [Self::Definition, Self::Success, Self::Attempt];

    #[cfg(any(feature = "redis", feature = "postgres"))]
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Definition => "schedule",
            Self::Success => "success",
            Self::Attempt => "attempt",
        }
    }
}

pub(crate) struct NewRecord {
    pub(crate) kind: RecordKind,
    pub(crate) number: u64,
    pub(crate) text: String,
    /// How long the server keeps the record.
    #[cfg_attr(
        not(any(feature = "redis", feature = "postgres")),
        expect(dead_code, reason = "memory keeps it")
    )]
    pub(crate) retention_ms: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Record {
    pub(crate) number: u64,
    pub(crate) written_ms: u64,
    pub(crate) text: String,
}

impl Record {
    /// Parses the stored form, `<number> <written_ms> <text>`.
    #[cfg(any(feature = "redis", feature = "postgres"))]
    pub(crate) fn parse(record: &str) -> Option<Self> {
        let mut fields = record.splitn(3, ' ');
        Some(Self {
            number: fields.next()?.parse().ok()?,
            written_ms: fields.next()?.parse().ok()?,
            text: fields.next()?.to_owned(),
        })
    }
}
