//! The in-process job store.
//!
//! The lock table owns the jobs. A named lock table lives as long as it has users or jobs. Times use the caller's clock, which a test can pause.

mod leases;
mod queries;
mod table;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use uuid::Uuid;

use self::table::{JobTable, Notifications};
use crate::backend::BackendFuture;
use crate::backend::job_store::{
    Cancellation, DeadJobAction, EnqueueReply, FindReply, JobCounts, JobRecord, JobResult, JobState, JobStore,
    LeaseJobsRequest, LeasedJobs, NewJob, SettleReply,
};
use crate::backend::memory::locks::LockTable;
use crate::backend::memory::ready;
use crate::background::clock::{BootInstant, Clock};
use crate::key::RESERVED_PREFIX;
use crate::mutex::Mutex;

pub(super) struct MemoryJobStore {
    /// Delivers the notifications.
    locks: Arc<LockTable>,
    jobs: Arc<NamespaceJobs>,
    channel: String,
}

pub(super) struct NamespaceJobs {
    table: Mutex<JobTable>,
    /// One instant in both Unix milliseconds and lease clock time, for converting between them.
    origin: (u64, BootInstant),
}

impl Default for NamespaceJobs {
    fn default() -> Self {
        let wall = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Self {
            table: Mutex::default(),
            origin: (millis(wall), Clock::for_caller().now()),
        }
    }
}

impl NamespaceJobs {
    pub(super) fn has_jobs(&self) -> bool {
        !self.table.lock().jobs.is_empty()
    }
}

impl MemoryJobStore {
    pub(super) fn new(store: Arc<LockTable>, namespace: &str) -> Self {
        Self {
            jobs: store.jobs(namespace),
            locks: store,
            // A lock's key cannot begin with `RESERVED_PREFIX`.
            channel: format!("{namespace}{RESERVED_PREFIX}{{queue}}"),
        }
    }

    /// Runs one operation at the current time and sends its notifications.
    fn step<T>(&self, step: impl FnOnce(&mut JobTable, u64, &mut Notifications) -> T) -> T {
        let mut notifications = Notifications::default();
        let reply = step(&mut self.jobs.table.lock(), self.now(), &mut notifications);
        if notifications.jobs_changed {
            self.locks.notify(&self.channel);
        }
        for id in notifications.ended {
            self.locks.notify(&self.end_channel(id));
        }
        reply
    }

    /// Returns the current time in Unix milliseconds.
    fn now(&self) -> u64 {
        let (wall, moment) = self.jobs.origin;
        let now = Clock::for_caller().now();
        // The current time can be before the origin, because a test can pause its clock.
        (wall + millis(now.since(moment))).saturating_sub(millis(moment.since(now)))
    }
}

pub(super) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

impl JobStore for MemoryJobStore {
    fn channel(&self) -> &str {
        &self.channel
    }

    fn end_channel(&self, id: Uuid) -> String {
        format!("{}:{id}", self.channel)
    }

    fn enqueue<'a>(&'a self, job: &'a NewJob, _timeout: Duration) -> BackendFuture<'a, EnqueueReply> {
        ready(Ok(
            self.step(|table, now, notifications| table.enqueue(job, now, notifications))
        ))
    }

    fn has_unfinished<'a>(&'a self, group: &'a str, _timeout: Duration) -> BackendFuture<'a, bool> {
        ready(Ok(self
            .jobs
            .table
            .lock()
            .groups
            .get(group)
            .is_some_and(|jobs| !jobs.is_empty())))
    }

    fn lease<'a>(&'a self, request: &'a LeaseJobsRequest, _timeout: Duration) -> BackendFuture<'a, LeasedJobs> {
        ready(Ok(self.step(|table, now, notifications| {
            table.lease(request, now, notifications)
        })))
    }

    fn extend<'a>(
        &'a self,
        leases: &'a [(Uuid, Uuid)],
        lease: Duration,
        _timeout: Duration,
    ) -> BackendFuture<'a, Vec<bool>> {
        ready(Ok(self.step(|table, now, _| {
            let until = now.saturating_add(millis(lease));
            leases
                .iter()
                .map(|(id, token)| table.extend(*id, *token, until))
                .collect()
        })))
    }

    fn start(&self, id: Uuid, token: Uuid, lease: Duration, _timeout: Duration) -> BackendFuture<'_, bool> {
        ready(Ok(self.step(|table, now, _| {
            table.start(id, token, now.saturating_add(millis(lease)))
        })))
    }

    fn settle<'a>(
        &'a self,
        id: Uuid,
        token: Uuid,
        result: &'a JobResult,
        notify: bool,
        _timeout: Duration,
    ) -> BackendFuture<'a, SettleReply> {
        ready(Ok(self.step(|table, now, notifications| {
            let settled = table.settle(id, token, result, now, notifications);
            notifications.jobs_changed &= notify;
            settled
        })))
    }

    fn make_due(&self, id: Uuid, _timeout: Duration) -> BackendFuture<'_, ()> {
        self.step(|table, now, notifications| table.make_due(id, now, notifications));
        ready(Ok(()))
    }

    fn count(&self, _timeout: Duration) -> BackendFuture<'_, JobCounts> {
        ready(Ok(self.step(|table, now, _| table.count(now))))
    }

    fn list(&self, state: JobState, offset: u64, limit: u32, _timeout: Duration) -> BackendFuture<'_, Vec<JobRecord>> {
        ready(Ok(self.step(|table, now, _| table.list(state, offset, limit, now))))
    }

    fn find(&self, id: Uuid, _timeout: Duration) -> BackendFuture<'_, FindReply> {
        ready(Ok(self.step(|table, now, _| table.find(id, now))))
    }

    fn cancel(&self, id: Uuid, _timeout: Duration) -> BackendFuture<'_, Cancellation> {
        ready(Ok(
            self.step(|table, now, notifications| table.cancel(id, now, notifications))
        ))
    }

    fn withdraw(&self, id: Uuid, _timeout: Duration) -> BackendFuture<'_, ()> {
        self.step(|table, now, notifications| table.withdraw(id, now, notifications));
        ready(Ok(()))
    }

    fn retry(&self, id: Uuid, _request: Uuid, _timeout: Duration) -> BackendFuture<'_, bool> {
        ready(Ok(
            self.step(|table, now, notifications| table.retry(id, now, notifications))
        ))
    }

    fn sweep_dead(&self, until: u64, limit: u32, action: DeadJobAction, _timeout: Duration) -> BackendFuture<'_, u64> {
        ready(Ok(self.step(|table, now, notifications| {
            let swept = table.dead_until(until, limit);
            for id in &swept {
                match action {
                    DeadJobAction::Retry => drop(table.retry(*id, now, notifications)),
                    DeadJobAction::Forget => drop(table.cancel(*id, now, notifications)),
                }
            }
            u64::try_from(swept.len()).unwrap_or(u64::MAX)
        })))
    }
}
