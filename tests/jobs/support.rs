//! Shared helpers: the state for all functions, test workers, and job outcomes.

use std::collections::HashSet;
use std::fmt::Debug;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use lock_runtime::jobs::{Job, JobId, JobOutcome, Outcome, Worker};
use lock_runtime::{LockError, LockGuard, LockManager};
use lock_tests::{TIMEOUT, eventually, spawn, within};
use serde::{Deserialize, Serialize};
use tokio::sync::{Semaphore, oneshot};
use tokio::task::JoinHandle;

use crate::functions::{self, Ledger};

/// The timeout for events that a notification should trigger. It is shorter than a worker's poll
/// interval (10 s) and the default ttl (30 s), so that polling or expiry cannot make a test pass.
pub(crate) const BELOW_POLL_INTERVAL: Duration = Duration::from_secs(8);
/// The time in which a call must fail if the server does not reply.
pub(crate) const UNAVAILABLE_WITHIN: Duration = Duration::from_secs(5);

/// Text that identifies a worker's poll on PostgreSQL.
pub(crate) const POLL: &str = r#""do":"lease""#;

pub(crate) const fn ms(milliseconds: u64) -> Duration {
    Duration::from_millis(milliseconds)
}

/// Awaits `future` for at most [`BELOW_POLL_INTERVAL`].
pub(crate) async fn promptly<F: Future>(what: &str, future: F) -> F::Output {
    within(BELOW_POLL_INTERVAL, what, future).await
}

/// The error type of the annotated functions.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ShopError {
    #[error("the shop cannot: {0}")]
    Refused(String),
    #[error(transparent)]
    Lock(#[from] LockError),
}

/// The action of a body that fails.
pub(crate) fn fail() -> Action {
    Action::Fail("no stock".into())
}

/// What a body does. It is an argument, so it is stored in the job.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Action {
    /// Returns immediately.
    Succeed,
    /// Sleeps, so that other tasks can run.
    Sleep { ms: u64 },
    /// Waits for [`Shop::open_gate`].
    Gate,
    /// Fails with this text.
    Fail(String),
    /// Panics with this text.
    Panic(String),
    /// Fails on the first run, panics on the second, and succeeds on the third.
    Recover,
    /// Blocks its thread.
    Block { ms: u64 },
    /// Hangs on the first run, and succeeds on the next.
    HangOnce,
    /// Never ends.
    Hang,
}

/// The state of the annotated functions: the manager for direct calls, and a journal of what the
/// bodies did. Clones share the journal.
#[derive(Clone)]
pub(crate) struct Shop {
    locks: LockManager,
    shared: Arc<Shared>,
}

struct Shared {
    journal: Mutex<Journal>,
    gate: Semaphore,
}

#[derive(Default)]
struct Journal {
    started: Vec<String>,
    finished: Vec<String>,
    running: Vec<(u64, String)>,
    max_running: usize,
    /// The orders whose lock the test holds at the moment.
    held: HashSet<u64>,
    /// The violations of mutual exclusion so far.
    violations: Vec<String>,
}

impl AsRef<LockManager> for Shop {
    fn as_ref(&self) -> &LockManager {
        &self.locks
    }
}

impl Shop {
    pub(crate) fn new(locks: &LockManager) -> Shop {
        Shop {
            locks: locks.clone(),
            shared: Arc::new(Shared {
                journal: Mutex::default(),
                gate: Semaphore::new(0),
            }),
        }
    }

    /// Returns a shop that shares this journal, but uses another manager.
    pub(crate) fn with_manager(&self, locks: &LockManager) -> Shop {
        Shop {
            locks: locks.clone(),
            shared: Arc::clone(&self.shared),
        }
    }

    /// Builds a worker of `locks` that has this shop as its state.
    pub(crate) fn worker(&self, locks: &LockManager) -> Worker {
        locks
            .worker()
            .state(self.with_manager(locks))
            .state(Ledger(self.with_manager(locks)))
    }

    /// Starts a worker of `locks`.
    pub(crate) fn work(&self, locks: &LockManager) -> WorkerTask {
        WorkerTask::start(self.worker(locks))
    }

    /// Enqueues a job for an order whose lock is held. A job that fails or panics gets only one
    /// attempt.
    pub(crate) async fn enqueue(&self, order: u64, name: &str, action: Action) -> JobId {
        id_of(match action {
            Action::Fail(_) | Action::Panic(_) => {
                functions::ship_one_attempt(self, order, name.to_owned(), action).await
            }
            _ => functions::ship(self, order, name.to_owned(), action).await,
        })
    }

    /// Enqueues a job for an order whose lock is free, by holding the lock during the call.
    pub(crate) async fn enqueue_free(&self, order: u64, name: &str, action: Action) -> JobId {
        let guard = hold(&self.locks, order).await;
        let job_id = self.enqueue(order, name, action).await;
        guard.release().await.unwrap();
        job_id
    }

    /// Like [`Shop::enqueue_free`], but the job has many attempts and a short delay.
    pub(crate) async fn enqueue_retrying(&self, order: u64, name: &str, action: Action) -> JobId {
        let call = functions::ship_many_attempts(self, order, name.to_owned(), action);
        enqueue_with(&self.locks, &key(order), call).await
    }

    /// The names of the bodies that have started, in order.
    pub(crate) fn started(&self) -> Vec<String> {
        self.shared.journal.lock().unwrap().started.clone()
    }

    /// The names of the bodies that have succeeded, in order.
    pub(crate) fn finished(&self) -> Vec<String> {
        self.shared.journal.lock().unwrap().finished.clone()
    }

    /// How often the body with this name has started.
    pub(crate) fn runs(&self, name: &str) -> usize {
        self.started().iter().filter(|started| *started == name).count()
    }

    /// The number of running bodies.
    pub(crate) fn running(&self) -> usize {
        self.shared.journal.lock().unwrap().running.len()
    }

    /// The largest number of bodies that ran at the same time.
    pub(crate) fn max_running(&self) -> usize {
        self.shared.journal.lock().unwrap().max_running
    }

    /// Records whether the test holds the lock of `order`. No body may run for it meanwhile.
    pub(crate) fn mark_held(&self, order: u64, held: bool) {
        let mut journal = self.shared.journal.lock().unwrap();
        if held {
            journal.held.insert(order);
            let running = journal.running.iter().any(|(running, _)| *running == order);
            if running {
                journal
                    .violations
                    .push(format!("a body of order {order} runs while the test holds its lock"));
            }
        } else {
            journal.held.remove(&order);
        }
    }

    /// Waits until exactly `count` bodies are running.
    pub(crate) async fn until_running(&self, count: usize) {
        let what = format!("{count} bodies are running");
        eventually(&what, BELOW_POLL_INTERVAL, async || self.running() == count).await;
    }

    /// Waits until at least `count` bodies have started.
    pub(crate) async fn until_started(&self, count: usize) {
        let what = format!("{count} bodies have started");
        eventually(&what, BELOW_POLL_INTERVAL, async || self.started().len() >= count).await;
    }

    /// Unblocks this many bodies with [`Action::Gate`], including ones that start later.
    pub(crate) fn open_gate(&self, bodies: usize) {
        self.shared.gate.add_permits(bodies);
    }

    /// The body of every annotated function. Returns `order`.
    pub(crate) async fn perform(&self, order: u64, name: &str, action: &Action) -> Result<u64, ShopError> {
        let _running = self.enter(order, name);
        let runs = self.runs(name);
        match action {
            Action::Succeed => {}
            Action::Sleep { ms } => tokio::time::sleep(Duration::from_millis(*ms)).await,
            Action::Gate => self.shared.gate.acquire().await.unwrap().forget(),
            Action::Fail(text) => return Err(ShopError::Refused(text.clone())),
            Action::Panic(text) => panic!("{text}"),
            Action::Block { ms } => std::thread::sleep(Duration::from_millis(*ms)),
            Action::Recover if runs == 1 => return Err(ShopError::Refused("not yet".to_owned())),
            Action::Recover if runs == 2 => panic!("not yet, either"),
            Action::Recover => {}
            Action::HangOnce if runs > 1 => {}
            Action::HangOnce | Action::Hang => std::future::pending().await,
        }
        self.shared.journal.lock().unwrap().finished.push(name.to_owned());
        Ok(order)
    }

    fn enter(&self, order: u64, name: &str) -> RunningBody<'_> {
        let held = lock_runtime::current().is_some_and(|lease| lease.is_held());
        let mut journal = self.shared.journal.lock().unwrap();
        if !held {
            journal.violations.push(format!("{name} runs without its lock"));
        }
        if journal.held.contains(&order) {
            journal
                .violations
                .push(format!("{name} runs while the test holds the lock of order {order}"));
        }
        if let Some((_, other)) = journal.running.iter().find(|(running, _)| *running == order) {
            let violation = format!("{name} runs beside {other}");
            journal.violations.push(violation);
        }
        journal.started.push(name.to_owned());
        journal.running.push((order, name.to_owned()));
        journal.max_running = journal.max_running.max(journal.running.len());
        drop(journal);
        RunningBody {
            shop: self,
            order,
            name: name.to_owned(),
        }
    }
}

/// Keeps a body in the journal's list of running bodies until it is dropped.
struct RunningBody<'a> {
    shop: &'a Shop,
    order: u64,
    name: String,
}

impl Drop for RunningBody<'_> {
    fn drop(&mut self) {
        let mut journal = self.shop.shared.journal.lock().unwrap();
        let ours = |(order, name): &(u64, String)| *order == self.order && *name == self.name;
        if let Some(index) = journal.running.iter().position(ours) {
            journal.running.remove(index);
        }
    }
}

/// A worker that runs in its own task.
pub(crate) struct WorkerTask {
    stop: oneshot::Sender<()>,
    task: JoinHandle<Result<(), LockError>>,
}

impl WorkerTask {
    pub(crate) fn start(worker: Worker) -> WorkerTask {
        let (stop, stopped) = oneshot::channel();
        let task = spawn(worker.run_until(stopped));
        WorkerTask { stop, task }
    }

    /// Signals the worker to stop, and returns its task.
    pub(crate) fn request_stop(self) -> JoinHandle<Result<(), LockError>> {
        let _ = self.stop.send(());
        self.task
    }

    /// Stops the worker, and waits until it has stopped.
    pub(crate) async fn stop(self) {
        let task = self.request_stop();
        promptly("the worker stops", task).await.unwrap().unwrap();
    }

    /// Drops the future of the worker.
    pub(crate) async fn abort(self) {
        self.task.abort();
        let ended = promptly("the task of the worker is gone", self.task).await;
        assert!(ended.unwrap_err().is_cancelled());
    }

    pub(crate) fn is_running(&self) -> bool {
        !self.task.is_finished()
    }
}

/// Returns the lock key of an order.
pub(crate) fn key(order: u64) -> String {
    format!("order:{order}")
}

/// Acquires the lock of an order.
pub(crate) async fn hold(locks: &LockManager, order: u64) -> LockGuard {
    hold_key(locks, &key(order)).await
}

/// Acquires a lock with a ttl that outlasts the test.
pub(crate) async fn hold_key(locks: &LockManager, key: &str) -> LockGuard {
    let lock = locks.lock(key).ttl(Duration::from_secs(60)).wait(BELOW_POLL_INTERVAL);
    lock.acquire().await.unwrap()
}

/// Waits for the outcome of a job.
pub(crate) async fn until_ended(locks: &LockManager, job_id: JobId) -> JobOutcome {
    let queue = locks.queue();
    let what = format!("the job {job_id} ends");
    promptly(&what, queue.wait(job_id)).await.unwrap()
}

/// Waits for a job, which must succeed.
pub(crate) async fn until_done(locks: &LockManager, job_id: JobId) {
    assert_eq!(until_ended(locks, job_id).await, JobOutcome::Done);
}

/// Waits for a job, which must become a dead letter.
pub(crate) async fn until_dead(locks: &LockManager, job_id: JobId) -> Job {
    let end = until_ended(locks, job_id).await;
    assert!(matches!(end, JobOutcome::Dead { .. }), "{end:?}");
    get_job(locks, job_id).await
}

/// Reads a job, which must exist.
pub(crate) async fn get_job(locks: &LockManager, job_id: JobId) -> Job {
    let job = locks.queue().get(job_id).await.unwrap();
    job.unwrap_or_else(|| panic!("the job {job_id} does not exist"))
}

/// The numbers of due, retrying, running and dead jobs.
pub(crate) async fn counts(locks: &LockManager) -> [u64; 4] {
    let counts = locks.queue().counts().await.unwrap();
    [counts.due, counts.retrying, counts.running, counts.dead]
}

/// The number of due and retrying jobs.
pub(crate) async fn waiting(locks: &LockManager) -> u64 {
    let [due, retrying, _, _] = counts(locks).await;
    due + retrying
}

/// Asserts that no body ran without its lock, or at the same time as another holder.
pub(crate) fn assert_exclusive(shop: &Shop) {
    let violations = shop.shared.journal.lock().unwrap().violations.clone();
    assert_eq!(violations, [""; 0]);
}

/// Waits until the job has failed, or waits for its lock in a worker.
pub(crate) async fn until_postponed(locks: &LockManager, job_id: JobId) {
    eventually("a worker has postponed the job", TIMEOUT, async || {
        let holder = locks.inspect(get_job(locks, job_id).await.key()).await.unwrap();
        let job = get_job(locks, job_id).await;
        job.last_error().is_some() || (holder.is_some_and(|holder| holder.waiters() > 0) && job.worker().is_none())
    })
    .await;
}

/// Makes `call` while the lock `key` is held, releases the lock, and returns the job's ID.
pub(crate) async fn enqueue_with<T, E: Debug>(
    locks: &LockManager,
    key: &str,
    call: impl Future<Output = Result<Outcome<T>, E>>,
) -> JobId {
    let guard = hold_key(locks, key).await;
    let job_id = id_of(call.await);
    guard.release().await.unwrap();
    job_id
}

/// The ID of a call that must have been enqueued.
#[track_caller]
pub(crate) fn id_of<T, E: Debug>(result: Result<Outcome<T>, E>) -> JobId {
    result.unwrap().id().expect("the call ran, although its lock is held")
}

/// Asserts that a call fails as unavailable in time, and that its body does not run.
pub(crate) async fn assert_unavailable(shop: &Shop, order: u64) -> LockError {
    let call = functions::ship(shop, order, "unavailable".into(), Action::Succeed);
    let result = within(UNAVAILABLE_WITHIN, "the call fails", call).await;
    assert_eq!(shop.runs("unavailable"), 0);
    match result {
        Err(ShopError::Lock(error)) if error.is_unavailable() => error,
        other => panic!("{other:?}"),
    }
}

pub(crate) fn old_worker(shop: &Shop, locks: &LockManager) -> Worker {
    locks.worker().state(Ledger(shop.with_manager(locks)))
}

/// Waits until `count` jobs are marked as unsupported.
pub(crate) async fn until_unsupported(locks: &LockManager, count: u64) {
    let what = format!("{count} jobs are unsupported");
    eventually(&what, TIMEOUT, async || {
        locks.queue().counts().await.unwrap().unsupported == count
    })
    .await;
}

/// An ID that belongs to no job.
pub(crate) fn unknown_id() -> JobId {
    "3f0e3c4e-8f6b-4d0e-9d4e-5a4c1c1d2b3a".parse().unwrap()
}
