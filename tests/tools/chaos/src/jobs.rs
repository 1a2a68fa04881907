//! Enqueues jobs during a run, and checks after each fault that the confirmed ones still exist.

use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use lock_runtime::jobs::JobId;
use lock_runtime::{LockError, LockManager, distributed_lock};
use tokio::runtime::{Builder, Runtime};

use crate::record::Shared;
use crate::servers::Fault;

/// The time between two jobs.
const GAP: Duration = Duration::from_millis(20);
/// A manager that has given up a replica looks at the master again within 5 s. Until then it
/// confirms jobs alone, and a failover may lose them.
const NEXT_LOOK: Duration = Duration::from_secs(6);
/// How long healthy servers may fail to say whether a job exists.
const READ_TIMEOUT: Duration = Duration::from_secs(60);
/// How many jobs are checked at a time.
const CONCURRENCY: usize = 32;

/// A manager of this process that enqueues jobs until it is dropped. No worker runs them.
pub(crate) struct Jobs {
    manager: LockManager,
    runtime: Runtime,
    /// The jobs that have not been checked yet.
    confirmed: Receiver<Confirmed>,
    /// The faults that may lose confirmed jobs.
    excused_faults: &'static [Fault],
    /// When the last of these faults ended. A job from before may be confirmed only after that.
    excused_until: Instant,
    /// When the last fault of any kind ended.
    healthy_since: Instant,
    record: Arc<Shared>,
}

struct Confirmed {
    id: JobId,
    /// The time just before the call.
    requested: Instant,
}

impl Jobs {
    pub(crate) fn start(url: &str, excused_faults: &'static [Fault], record: Arc<Shared>) -> Result<Jobs> {
        let started = Instant::now();
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        let manager = runtime.block_on(async { LockManager::builder().url(url).connect().await })?;
        let (sender, confirmed) = mpsc::channel();
        runtime.spawn(enqueue_steadily(manager.clone(), sender, Arc::clone(&record)));
        Ok(Jobs {
            manager,
            runtime,
            confirmed,
            excused_faults,
            excused_until: started,
            healthy_since: started,
            record,
        })
    }

    /// If `fault` replaces the master without notice and must lose no job, waits until the manager
    /// is bound to wait for a replica again.
    pub(crate) fn prepare_for(&self, fault: Fault) {
        let replaces_master = matches!(fault, Fault::FailOver | Fault::Pause | Fault::Partition);
        if replaces_master && !self.excused_faults.contains(&fault) {
            thread::sleep(NEXT_LOOK.saturating_sub(self.healthy_since.elapsed()));
        }
    }

    /// Checks and deletes the jobs so far. Call this when the servers have recovered from `fault`.
    pub(crate) fn check_after(&mut self, fault: Fault) -> Result<()> {
        self.healthy_since = Instant::now();
        if self.excused_faults.contains(&fault) {
            self.excused_until = self.healthy_since;
        }
        self.check(&fault.name())
    }

    /// Checks and deletes the jobs so far. Losses are recorded under the name `cause`.
    pub(crate) fn check(&self, cause: &str) -> Result<()> {
        let jobs: Vec<Confirmed> = self.confirmed.try_iter().collect();
        let check = async |job: Confirmed| {
            let existed = self.take(job.id).await?;
            let mut record = self.record.lock();
            record.jobs_checked += 1;
            if !existed {
                let losses = if job.requested < self.excused_until {
                    &mut record.jobs_excused
                } else {
                    &mut record.jobs_lost
                };
                *losses.entry(cause.to_owned()).or_default() += 1;
            }
            Ok(())
        };
        let checks = stream::iter(jobs).map(check).buffer_unordered(CONCURRENCY);
        self.runtime.block_on(checks.try_collect())
    }

    /// Deletes a job, and returns whether it existed.
    async fn take(&self, id: JobId) -> Result<bool> {
        let queue = self.manager.queue();
        let start = Instant::now();
        loop {
            match queue.get(id).await {
                Ok(None) => return Ok(false),
                Ok(Some(_)) => {
                    // This only keeps the queue small, so a job may stay.
                    drop(queue.cancel(id).await);
                    return Ok(true);
                }
                Err(error) if error.is_unavailable() && start.elapsed() < READ_TIMEOUT => {
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
                Err(error) => return Err(error).context("cannot read a job, although the servers are healthy"),
            }
        }
    }
}

/// Gives each call its own task, so that calls also begin while earlier ones wait.
async fn enqueue_steadily(manager: LockManager, confirmed: Sender<Confirmed>, record: Arc<Shared>) {
    for number in 0.. {
        let requested = Instant::now();
        let call = manager.queue().enqueue(never_run(number));
        let confirmed = confirmed.clone();
        let record = Arc::clone(&record);
        tokio::spawn(async move {
            match call.await {
                // The receiver lives as long as the runtime.
                Ok(id) => drop(confirmed.send(Confirmed { id, requested })),
                Err(error) if error.is_unavailable() => record.lock().jobs_unconfirmed += 1,
                Err(error) => record.lock().record_error(error.to_string()),
            }
        });
        tokio::time::sleep(GAP).await;
    }
}

#[distributed_lock(key = "stored:<number>", on_conflict = "queue")]
async fn never_run(number: u64) -> Result<(), LockError> {
    Ok(())
}
