//! What the server stores about a periodic job.

use crate::backend::{BackendResult, NewRecord, Record, RecordBackend, RecordKind, retry_transient};
use crate::background::runtime::Deadline;

/// The records of one periodic job. Times are milliseconds since 1970, by the server's clock.
pub(crate) struct Records {
    pub(crate) now_ms: u64,
    pub(crate) definition: Option<Record>,
    pub(crate) success: Option<Record>,
    /// The last attempt. If its tick has succeeded, it has ended and has no error.
    pub(crate) attempt: Attempt,
    /// When that attempt started or failed.
    pub(crate) attempt_ms: u64,
}

impl Records {
    pub(crate) async fn read(store: &dyn RecordBackend, name: &str, deadline: &Deadline) -> BackendResult<Self> {
        let read = || store.read(name, deadline.left());
        let (now_ms, [definition, success, stored]) = retry_transient(deadline, read).await?;
        let mut attempt = stored.as_ref().and_then(Attempt::parse).unwrap_or_default();
        if success
            .as_ref()
            .is_some_and(|success| success.number >= attempt.tick_ms)
        {
            (attempt.state, attempt.error) = (AttemptState::Ended, String::new());
        }
        Ok(Self {
            now_ms,
            definition,
            success,
            attempt,
            attempt_ms: stored.map_or(0, |record| record.written_ms),
        })
    }
}

/// A run of the job. Its record has the text `<tick_ms> <count> <state> <error>`.
#[derive(Clone, Default)]
pub(crate) struct Attempt {
    /// The sequence number of the record. Each attempt adds 2, so that a failure can be recorded as
    /// `number + 1`.
    pub(crate) number: u64,
    pub(crate) tick_ms: u64,
    /// How many attempts the tick has used, including this one.
    pub(crate) count: u32,
    pub(crate) state: AttemptState,
    /// The last error since the last success. Empty if there is none.
    pub(crate) error: String,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum AttemptState {
    /// The run has started. If nobody holds the lock, the run was interrupted.
    Running,
    /// The run has failed, and may be retried.
    Failed,
    /// The tick has succeeded, or its last failure has been logged.
    #[default]
    Ended,
    /// An operator has asked for a retry.
    Requested,
}

impl Attempt {
    fn parse(record: &Record) -> Option<Self> {
        use AttemptState::{Ended, Failed, Requested, Running};
        let mut fields = record.text.splitn(4, ' ');
        Some(Self {
            number: record.number,
            tick_ms: fields.next()?.parse().ok()?,
            count: fields.next()?.parse().ok()?,
            state: *[Running, Failed, Ended, Requested].get(fields.next()?.parse::<usize>().ok()?)?,
            error: fields.next()?.to_owned(),
        })
    }

    pub(crate) fn record(&self, retention_ms: u64) -> NewRecord {
        NewRecord {
            kind: RecordKind::Attempt,
            number: self.number,
            text: format!("{} {} {} {}", self.tick_ms, self.count, self.state as u8, self.error),
            retention_ms,
            ends_run: self.state != AttemptState::Running,
        }
    }
}
