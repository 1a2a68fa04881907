//! Callers that compete with the jobs for their locks, and cancel some of the jobs.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use anyhow::{Context, Result};
use futures_util::future::try_join_all;
use lock_runtime::LockManager;
use lock_runtime::jobs::{Cancellation, JobId};

use super::check::CallId;
use super::flags::Plan;
use super::log::Log;

/// A call that waits longer counts as starved.
const LONGEST_WAIT: Duration = Duration::from_secs(60);

pub(crate) struct Callers<'a> {
    pub(crate) plan: &'a Plan,
    pub(crate) locks: &'a LockManager,
    pub(crate) log: &'a Log,
    /// The jobs that may be cancelled.
    pub(crate) job_ids: BTreeMap<CallId, JobId>,
    /// How often a key's next job was cancelled while a caller held its lock.
    pub(crate) cancelled_under_lock: AtomicU32,
}

impl Callers<'_> {
    /// Calls for random keys until `stop` is set.
    pub(crate) async fn run(&self, stop: &AtomicBool) -> Result<()> {
        let caller = async |_| {
            while !stop.load(Ordering::Relaxed) {
                self.call(fastrand::u32(..self.plan.keys)).await?;
            }
            Ok(())
        };
        try_join_all((0..self.plan.callers).map(caller)).await.map(drop)
    }

    async fn call(&self, key: u32) -> Result<()> {
        let rtt = self.plan.distance.rtt;
        let request = self.locks.lock(format!("soak:{key}")).wait(LONGEST_WAIT);
        let guard = request.acquire().await.context("a caller did not get its lock")?;
        self.log.call_started(key).await?;
        // This is often long enough for the key's next job to begin its wait.
        sleep_up_to(Duration::from_millis(200) + 8 * rtt).await;
        self.log.call_ended(key).await?;
        match fastrand::u8(..12) {
            0 => {
                let is_cancelled = self.cancel(self.queued(key).await?.first()).await?;
                self.cancelled_under_lock
                    .fetch_add(is_cancelled.into(), Ordering::Relaxed);
            }
            1 => drop(self.cancel(fastrand::choice(&self.queued(key).await?)).await?),
            // This cancellation races with the start of the job.
            2 => {
                let queued = self.queued(key).await?;
                drop(guard);
                sleep_up_to(Duration::from_millis(3) + 3 * rtt).await;
                return self.cancel(queued.first()).await.map(drop);
            }
            _ => {}
        }
        Ok(guard.release().await?)
    }

    /// Returns the key's jobs that are still in the queue, in order.
    async fn queued(&self, key: u32) -> Result<Vec<CallId>> {
        let queue = self.locks.queue();
        let jobs = self.job_ids.range((key, 0)..(key + 1, 0));
        let found = try_join_all(jobs.clone().map(|(_, job_id)| queue.get(*job_id))).await?;
        Ok(jobs
            .zip(found)
            .filter_map(|((job, _), found)| found.map(|_| *job))
            .collect())
    }

    /// Returns whether the job was cancelled.
    async fn cancel(&self, job: Option<&CallId>) -> Result<bool> {
        let Some(job @ &(key, number)) = job else {
            return Ok(false);
        };
        self.log.cancelling(key, number).await?;
        let is_cancelled = self.locks.queue().cancel(self.job_ids[job]).await? == Cancellation::Cancelled;
        if is_cancelled {
            self.log.cancelled(key, number).await?;
        }
        Ok(is_cancelled)
    }
}

async fn sleep_up_to(longest: Duration) {
    tokio::time::sleep(longest.mul_f64(fastrand::f64())).await;
}
