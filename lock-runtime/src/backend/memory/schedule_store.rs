//! Stores the last success of a periodic job in memory. Records do not expire.

use std::time::Duration;

use super::{MemoryBackend, ready};
use crate::backend::{BackendFuture, LastSuccess, NewSuccess, ScheduleStatus, ScheduleStore};

impl ScheduleStore for MemoryBackend {
    fn status<'a>(&'a self, name: &'a str, _timeout: Duration) -> BackendFuture<'a, ScheduleStatus> {
        let last = self.store.successes.lock().get(name).cloned();
        let now_ms = self.store.unix_millis();
        ready(Ok(ScheduleStatus { now_ms, last }))
    }

    fn record<'a>(&'a self, name: &'a str, success: &'a NewSuccess, _timeout: Duration) -> BackendFuture<'a, ()> {
        let record = LastSuccess {
            tick_ms: success.tick_ms,
            finished_ms: self.store.unix_millis(),
            period_ms: success.period_ms,
            owner: success.owner.clone(),
        };
        let mut successes = self.store.successes.lock();
        if successes.get(name).is_none_or(|last| last.tick_ms < record.tick_ms) {
            successes.insert(name.to_owned(), record);
        }
        ready(Ok(()))
    }

    #[cfg(feature = "once")]
    fn forget<'a>(&'a self, name: &'a str, _timeout: Duration) -> BackendFuture<'a, bool> {
        ready(Ok(self.store.successes.lock().remove(name).is_some()))
    }
}
