//! The in-process job backend.

mod leases;
mod queries;
mod table;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use uuid::Uuid;

use self::table::JobTable;
use crate::backend::BackendFuture;
use crate::backend::jobs::{
    Cancellation, DeadJobAction, EnqueueReply, FindReply, JobBackend, JobCounts, JobRecord, JobState, LeaseJobsRequest,
    LeasedJobs, NewJob, SettleReply, Settlement,
};
use crate::backend::memory::locks::LockTable;
use crate::backend::memory::unix_time::Origin;
use crate::background::clock::Clock;
use crate::duration::millis;
use crate::key::RESERVED_PREFIX;
use crate::sync::Mutex;

/// The jobs of one namespace.
pub(crate) struct MemoryJobBackend {
    locks: Arc<LockTable>,
    table: Mutex<JobTable>,
    origin: Origin,
    channel: String,
}

impl MemoryJobBackend {
    pub(super) fn new(locks: Arc<LockTable>, namespace: &str) -> Self {
        Self {
            locks,
            table: Mutex::default(),
            origin: Origin::now(Clock::for_caller()),
            channel: format!("{namespace}{RESERVED_PREFIX}{{queue}}"),
        }
    }

    /// Calls `step` with the locked job table and the current time in Unix milliseconds. Then
    /// unlocks the table, and sends the notifications that `step` has collected.
    fn step<'a, T: Send + 'a>(&self, step: impl FnOnce(&mut JobTable, u64) -> T) -> BackendFuture<'a, T> {
        let mut table = self.table.lock();
        let now = Clock::for_caller().now();
        let now = self.origin.unix_time(now, Duration::as_millis);
        table.admit_scheduled(now);
        let reply = step(&mut table, now);
        let notifications = std::mem::take(&mut table.notifications);
        drop(table);
        if notifications.jobs_changed {
            self.locks.notify(&self.channel);
        }
        for id in notifications.ended {
            self.locks.notify(&self.channel_of(id));
        }
        Box::pin(std::future::ready(Ok(reply)))
    }
}

impl JobBackend for MemoryJobBackend {
    fn channel(&self) -> &str {
        &self.channel
    }

    fn poll_interval(&self) -> Option<Duration> {
        None
    }

    fn enqueue(&self, batch: &[NewJob], _timeout: Duration) -> BackendFuture<'_, EnqueueReply> {
        self.step(|table, now| table.enqueue(batch, Clock::for_caller(), now))
    }

    fn has_unfinished<'a>(&'a self, group: &'a str, _timeout: Duration) -> BackendFuture<'a, bool> {
        self.step(|table, _| table.groups.get(group).is_some_and(|jobs| !jobs.is_empty()))
    }

    fn lease(&self, request: &LeaseJobsRequest, _timeout: Duration) -> BackendFuture<'_, LeasedJobs> {
        self.step(|table, now| table.lease(request, now))
    }

    fn extend(&self, leases: &[(Uuid, Uuid)], lease: Duration, _timeout: Duration) -> BackendFuture<'_, Vec<bool>> {
        self.step(|table, now| {
            let until = now.saturating_add(millis(lease));
            let extended = leases.iter().map(|(id, token)| table.extend(*id, *token, until));
            extended.collect()
        })
    }

    fn park(&self, id: Uuid, token: Uuid, lease: Duration, _timeout: Duration) -> BackendFuture<'_, bool> {
        self.step(|table, now| table.park(id, token, now.saturating_add(millis(lease))))
    }

    fn start(&self, id: Uuid, token: Uuid, lease: Duration, _timeout: Duration) -> BackendFuture<'_, bool> {
        self.step(|table, now| table.start(id, token, now.saturating_add(millis(lease))))
    }

    fn settle(&self, run: &Settlement, _timeout: Duration) -> BackendFuture<'_, SettleReply> {
        self.step(|table, now| table.settle(run.id, run.token, &run.result, now))
    }

    fn count(&self, _timeout: Duration) -> BackendFuture<'_, JobCounts> {
        self.step(|table, now| table.count(now))
    }

    fn list(&self, state: JobState, offset: u64, limit: u32, _timeout: Duration) -> BackendFuture<'_, Vec<JobRecord>> {
        self.step(|table, now| table.list(state, offset, limit, now))
    }

    fn find(&self, id: Uuid, _timeout: Duration) -> BackendFuture<'_, FindReply> {
        self.step(|table, now| table.find(id, now))
    }

    fn cancel(&self, id: Uuid, _timeout: Duration) -> BackendFuture<'_, Cancellation> {
        self.step(|table, now| table.cancel(id, now))
    }

    fn withdraw(&self, ids: &[Uuid], _timeout: Duration) -> BackendFuture<'_, ()> {
        self.step(|table, now| ids.iter().for_each(|id| table.withdraw(*id, now)))
    }

    fn retry(&self, id: Uuid, _request: Uuid, _timeout: Duration) -> BackendFuture<'_, bool> {
        self.step(|table, now| table.retry(id, now))
    }

    fn sweep_dead(&self, until: u64, limit: u32, action: DeadJobAction, _timeout: Duration) -> BackendFuture<'_, u64> {
        self.step(|table, now| table.sweep_dead(until, limit, action, now))
    }
}
