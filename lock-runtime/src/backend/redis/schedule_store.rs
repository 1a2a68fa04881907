//! Stores the last successful run of a periodic job, in one extra Redis key per lock.

use std::time::Duration;

use super::scripts::{RECORD_SUCCESS, SCHEDULE_STATUS};
use super::{RedisBackend, reply};
use crate::backend::{BackendFuture, NewSuccess, ScheduleStatus, ScheduleStore};

impl ScheduleStore for RedisBackend {
    fn status<'a>(&'a self, name: &'a str, timeout: Duration) -> BackendFuture<'a, ScheduleStatus> {
        Box::pin(async move {
            let script = SCHEDULE_STATUS.keys(1).arg(self.names().last_success(name));
            let deadline = self.deadline(timeout)?;
            reply::schedule_status(&self.0.topology.run(name, &script, &deadline).await?)
        })
    }

    fn record<'a>(&'a self, name: &'a str, success: &'a NewSuccess, timeout: Duration) -> BackendFuture<'a, ()> {
        Box::pin(async move {
            let record = (success.tick_ms, success.period_ms, &success.owner, success.retention_ms);
            let script = RECORD_SUCCESS.keys(1).arg(self.names().last_success(name)).arg(record);
            let deadline = self.deadline(timeout)?;
            self.0.topology.run(name, &script, &deadline).await.map(drop)
        })
    }

    #[cfg(feature = "once")]
    fn forget<'a>(&'a self, name: &'a str, timeout: Duration) -> BackendFuture<'a, bool> {
        Box::pin(async move {
            let delete = super::client::batch::command(("DEL", self.names().last_success(name)));
            Ok(self.run_beside_lock(name, &delete, timeout).await? == redis::Value::Int(1))
        })
    }
}
