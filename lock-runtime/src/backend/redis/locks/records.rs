//! Stores each record in a Redis key beside its lock.

use std::time::Duration;

use super::{RedisBackend, reply};
use crate::backend::redis::scripts::{READ_RECORD, WRITE_RECORD};
use crate::backend::{BackendFuture, NewRecord, RecordBackend, RecordKind, Subscription, TimedRecord};

impl RecordBackend for RedisBackend {
    fn read_one<'a>(&'a self, name: &'a str, kind: RecordKind, timeout: Duration) -> BackendFuture<'a, TimedRecord> {
        Box::pin(async move {
            let script = READ_RECORD.keys(1).arg(self.names().record(kind, name));
            let deadline = self.deadline(timeout)?;
            reply::time_and_record(&self.0.topology.run(name, &script, &deadline).await?)
        })
    }

    fn changes(&self, name: &str) -> Option<Box<dyn Subscription>> {
        Some(Box::new(self.subscribe_release(name)))
    }

    fn write<'a>(&'a self, name: &'a str, record: &'a NewRecord, timeout: Duration) -> BackendFuture<'a, bool> {
        Box::pin(async move {
            let script = WRITE_RECORD.keys(1).arg(self.names().record(record.kind, name));
            let script = script.arg((record.number, &record.text, record.retention_ms));
            let script = script.arg(record.is_announced.then(|| self.names().free_channel(name)));
            let deadline = self.deadline(timeout)?;
            Ok(self.0.topology.run(name, &script, &deadline).await? == redis::Value::Int(1))
        })
    }

    #[cfg(feature = "once")]
    fn delete<'a>(&'a self, name: &'a str, kind: RecordKind, timeout: Duration) -> BackendFuture<'a, bool> {
        Box::pin(async move {
            self.delete_beside_lock(name, &self.names().record(kind, name), timeout)
                .await
        })
    }
}
