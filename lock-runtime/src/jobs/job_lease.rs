//! The job lease: a worker's right to run one job. It is extended while the job runs, and ends when
//! the result is stored.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use tokio::sync::{Notify, oneshot};
use tokio_util::task::task_tracker::TaskTrackerToken;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};
use uuid::Uuid;

use super::Ticket;
use super::client::JobClient;
use super::job::FailureReason;
use crate::backend::jobs::{JobResult, LeasedJob, SettleReply, Settlement, retry_delay};
use crate::backend::{Applied, BackendError, BackendErrorKind, BackendResult};
use crate::background::join_all::join_all;
use crate::error::LockError;
use crate::sync::Mutex;

const LEASES_PER_REQUEST: usize = 100;

/// The job leases of one worker, and the task that extends them.
pub(super) struct JobLeases {
    pub(super) client: JobClient,
    pub(super) lease: Duration,
    /// Maps the id of each leased job to the token of its job lease.
    held: Mutex<BTreeMap<Uuid, Uuid>>,
    settling: TaskTracker,
    stopping: AtomicBool,
    /// True if more jobs were due than the last poll could lease.
    has_backlog: AtomicBool,
    /// The number of jobs whose body has succeeded, but that still have to release their lock and
    /// store their result. They do not count towards the worker's concurrency.
    finishing: AtomicUsize,
    slot_freed: Notify,
}

impl JobLeases {
    /// Creates an empty set, and spawns a task that extends its job leases. Dropping the handle
    /// stops the task.
    ///
    /// The task runs on the background thread, so it keeps working if a body blocks the worker's
    /// runtime.
    pub(super) fn new(client: JobClient, lease: Duration) -> (Arc<Self>, AbortOnDropHandle<()>) {
        let leases = Arc::new(Self {
            client,
            lease,
            held: Mutex::default(),
            settling: TaskTracker::new(),
            stopping: AtomicBool::new(false),
            has_backlog: AtomicBool::new(false),
            finishing: AtomicUsize::new(0),
            slot_freed: Notify::new(),
        });
        let heartbeat = Arc::clone(&leases).heartbeat();
        let heartbeat = AbortOnDropHandle::new(leases.client.background.spawn(heartbeat));
        (leases, heartbeat)
    }

    /// Records that this worker has stopped leasing jobs. From now on, it notifies the other
    /// workers whenever one of its jobs ends, because that may unblock another job, which this
    /// worker will no longer lease.
    pub(super) fn stop(&self) {
        self.stopping.store(true, Ordering::Release);
    }

    pub(super) fn has_backlog(&self) -> bool {
        self.has_backlog.load(Ordering::Relaxed)
    }

    pub(super) fn set_backlog(&self, has_backlog: bool) {
        self.has_backlog.store(has_backlog, Ordering::Relaxed);
    }

    pub(super) fn finishing(&self) -> usize {
        self.finishing.load(Ordering::Acquire)
    }

    /// Waits until a successful job frees its concurrency slot, so that the worker can lease
    /// another job. Cancel safe.
    pub(super) async fn slot_freed(&self) {
        self.slot_freed.notified().await;
    }

    pub(super) async fn wait_settled(&self) {
        self.settling.close();
        self.settling.wait().await;
    }

    /// Extends the job leases every third of their TTL. If one extension fails, two thirds of the
    /// TTL remain to try again.
    async fn heartbeat(self: Arc<Self>) {
        let clock = self.client.background.clock;
        loop {
            clock.sleep_until(clock.now().plus(self.lease / 3)).await;
            self.extend_all().await;
        }
    }

    pub(super) async fn extend_all(&self) {
        let all: Vec<(Uuid, Uuid)> = self.held.lock().iter().map(|(id, token)| (*id, *token)).collect();
        // Send the batches concurrently, so that a slow reply does not delay the other requests.
        join_all(all.chunks(LEASES_PER_REQUEST).map(|batch| async move {
            if let Err(failure) = self.extend(batch).await {
                self.client.record_failure(&failure);
            }
        }))
        .await;
    }

    /// Extends the job leases, and stops tracking those that this worker has lost.
    ///
    /// If a job lease is lost, the job keeps running under its lock, and its result is still
    /// accepted.
    async fn extend(&self, batch: &[(Uuid, Uuid)]) -> BackendResult<()> {
        let (leases, lease) = (batch.to_vec(), self.lease);
        // Use `lease * 2 / 3` as the timeout, so that the request times out when the job leases
        // expire. The heartbeat runs after a third of their ttl, so two thirds are left.
        let extended = self.client.request_with(
            lease * 2 / 3,
            move |store, timeout| store.extend(&leases, lease, timeout),
            |extended| extended,
        );
        for (&(id, token), extended) in batch.iter().zip(extended.await?) {
            if !extended {
                self.forget(id, token);
            }
        }
        Ok(())
    }

    /// Stops extending the job lease with this `token`. Does nothing if this worker has since
    /// leased the job again with another token.
    fn forget(&self, id: Uuid, token: Uuid) {
        let mut held = self.held.lock();
        if held.get(&id) == Some(&token) {
            held.remove(&id);
        }
    }
}

/// The lease of one job. If it is dropped before the body has succeeded or a result is stored, the
/// job returns to the queue.
pub(super) struct JobLease {
    leases: Arc<JobLeases>,
    id: Uuid,
    token: Uuid,
    /// The delay before the next attempt, if the worker panics.
    retry_delay: Duration,
    /// True if the job was leased ahead of schedule, in case its lock is already free.
    pub(super) is_early: bool,
    /// The time from the job's enqueue until this lease.
    pub(super) age: Duration,
    has_succeeded: AtomicBool,
    has_left_slot: AtomicBool,
    settled: AtomicBool,
    /// Makes the manager's shutdown wait for the job's result to be stored. Waiting for the lock's
    /// release is not enough, because the result is stored afterwards.
    _unfinished: TaskTrackerToken,
}

impl JobLease {
    pub(super) fn new(leases: &Arc<JobLeases>, job: &LeasedJob) -> Self {
        leases.held.lock().insert(job.id, job.token);
        Self {
            leases: Arc::clone(leases),
            id: job.id,
            token: job.token,
            retry_delay: retry_delay(job.delay, job.attempts_made),
            is_early: !job.early.is_zero(),
            age: job.age,
            has_succeeded: AtomicBool::new(false),
            has_left_slot: AtomicBool::new(false),
            settled: AtomicBool::new(false),
            _unfinished: leases.client.context.tasks.token(),
        }
    }

    pub(super) fn ticket(&self) -> Ticket {
        Ticket(self.id)
    }

    /// Tells the backend that the body is starting. If the job lease expires after this point, the
    /// run counts as one of the job's attempts. Returns false if this worker has lost the job
    /// lease.
    pub(super) async fn start(&self) -> Result<bool, LockError> {
        let (id, token, lease, client) = (self.id, self.token, self.leases.lease, &self.leases.client);
        let started = client.request(move |store, timeout| store.start(id, token, lease, timeout));
        started.await.map_err(|failure| client.error(None, failure))
    }

    /// Records that the body succeeded, so that the job counts as done even if its task is dropped.
    ///
    /// If more jobs are due, the job also stops counting towards the worker's concurrency. The
    /// worker can then lease the next job while this one releases its lock and stores its result.
    pub(super) fn record_success(&self) {
        if !self.has_succeeded.swap(true, Ordering::AcqRel) && self.leases.has_backlog() {
            self.has_left_slot.store(true, Ordering::Release);
            self.leases.finishing.fetch_add(1, Ordering::AcqRel);
            self.leases.slot_freed.notify_one();
        }
    }

    pub(super) async fn settle(&self, result: JobResult) -> BackendResult<SettleReply> {
        self.settled.store(true, Ordering::Release);
        self.send_result(result).await.unwrap_or_else(|_| {
            let reason = "the lock manager was shut down";
            Err(BackendError::new(BackendErrorKind::Permanent, Applied::Unknown, reason))
        })
    }

    /// Stores the result of the job. Retries indefinitely, because a job without a stored result
    /// would run again. Keeps extending the job lease meanwhile, so that no other worker starts the
    /// job.
    fn send_result(&self, result: JobResult) -> oneshot::Receiver<BackendResult<SettleReply>> {
        let (id, token) = (self.id, self.token);
        let leases = Arc::clone(&self.leases);
        // The result may unblock another job, so notify the other workers. That is unnecessary if
        // the job has ended and frees a slot here, because this worker then polls anyway.
        let gets_room = !self.has_left_slot.load(Ordering::Acquire) && !leases.stopping.load(Ordering::Acquire);
        let notify = !gets_room || !matches!(result, JobResult::Done | JobResult::Dead { .. });
        let run = Settlement {
            id,
            token,
            result,
            notify,
        };
        let (sender, receiver) = oneshot::channel();
        self.leases.client.request_in_background(
            &self.leases.settling,
            Duration::MAX,
            move |store, timeout| store.settle(&run, timeout),
            move |reply| {
                leases.forget(id, token);
                drop(sender.send(reply));
            },
        );
        receiver
    }
}

impl Drop for JobLease {
    /// Stores the job's result if `settle` was never called. A panic counts as a failed attempt.
    /// Otherwise a job that always panics would be retried forever.
    fn drop(&mut self) {
        let has_left_slot = *self.has_left_slot.get_mut();
        self.leases.finishing.fetch_sub(has_left_slot.into(), Ordering::AcqRel);
        if self.settled.load(Ordering::Acquire) {
            return;
        }
        let result = if self.has_succeeded.load(Ordering::Acquire) {
            JobResult::Done
        } else if std::thread::panicking() {
            JobResult::Retry {
                delay: self.retry_delay,
                cause: FailureReason::Exhausted.name().to_owned(),
                error: "the worker panicked outside of the body".to_owned(),
            }
        } else {
            JobResult::HandedBack
        };
        drop(self.send_result(result));
    }
}
