//! End-to-end tests of a job, with the attribute's expansion written by hand.

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::oneshot;

use super::private::{Function, JobCall, JobRun, Parameter, Running, State, parameter, returns_or_queues, state};
use super::{FailureReason, JobOutcome, JobState, Outcome};
use crate::error::LockError;
use crate::key::Key;
use crate::manager::LockManager;
use crate::options::CallOptions;

/// Records the argument of each run.
#[derive(Clone, Default)]
pub(crate) struct Log(Arc<Mutex<Vec<u32>>>);

static SPEC: CallOptions = CallOptions::fail();
const LOG: State<Log> = state();
const NUMBER: Parameter<u32> = parameter("number");
pub(super) static FUNCTION: Function =
    Function::new("tests::ship", Duration::from_millis(100), 3, &[&LOG, &NUMBER], run);

fn run(run: JobRun) -> Running {
    Box::pin(async move {
        match (|| Ok::<_, super::private::Unreadable>((LOG.read(&run)?, NUMBER.read(run.arguments())?)))() {
            Err(unreadable) => run.unreadable(unreadable),
            Ok((log, number)) => {
                let locks = LockManager::in_memory();
                let output = ship(&locks, log, number).await;
                run.ended(output.map(drop).map_err(|error| error.to_string()));
            }
        }
    })
}

pub(crate) async fn ship(locks: &LockManager, log: &Log, number: u32) -> Result<Outcome<()>, LockError> {
    let mut call = JobCall::new(&FUNCTION);
    let returns = returns_or_queues();
    let attribute = call.attribute(&SPEC);
    attribute.manager(locks);
    attribute.key(Key::from("order"));
    let output = if call.must_enqueue().await {
        let arguments = call.arguments().with(&NUMBER, &number);
        call.enqueue(arguments).await;
        None
    } else {
        let body = std::pin::pin!(async move {
            log.0.lock().unwrap().push(number);
            if number == 13 {
                panic!("thirteen");
            }
            Ok(Outcome::Done(()))
        });
        call.run(body).await
    };
    call.record(&returns, &output);
    call.end().await;
    call.output(output, returns)
}

#[tokio::test]
async fn calls_on_held_lock_run_later_in_order() {
    let locks = LockManager::in_memory();
    let log = Log::default();
    assert_eq!(ship(&locks, &log, 0).await.unwrap(), Outcome::Done(()));

    let guard = locks.lock("order").acquire().await.unwrap();
    let mut job_ids = Vec::new();
    for number in [1, 2, 13, 3] {
        job_ids.push(ship(&locks, &log, number).await.unwrap().id().unwrap());
    }
    let queue = locks.queue();
    assert_eq!(queue.counts().await.unwrap().due, 4);

    let (stop, stopped) = oneshot::channel::<()>();
    let worker = tokio::spawn(locks.worker().state(log.clone()).concurrency(2).run_until(stopped));
    guard.release().await.unwrap();
    assert_eq!(queue.wait(job_ids[3]).await.unwrap(), JobOutcome::Done);
    // The job that panics gets three attempts, and no later job overtakes it.
    assert_eq!(*log.0.lock().unwrap(), [0, 1, 2, 13, 13, 13, 3]);
    assert_eq!(
        queue.wait(job_ids[2]).await.unwrap(),
        JobOutcome::Dead {
            cause: FailureReason::Panicked,
            error: "thirteen".to_owned()
        }
    );
    assert_eq!(queue.list(JobState::Dead, 0, 9).await.unwrap().len(), 1);
    stop.send(()).unwrap();
    worker.await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn worker_does_not_busy_poll_held_lock() {
    static POLLS: AtomicU32 = AtomicU32::new(0);
    let locks = LockManager::in_memory();
    let log = Log::default();
    let _guard = locks.lock("order").acquire().await.unwrap();
    let job_id = ship(&locks, &log, 1).await.unwrap().id().unwrap();
    let stop = std::future::poll_fn(|_| {
        POLLS.fetch_add(1, Ordering::Relaxed);
        std::task::Poll::<()>::Pending
    });
    let worker = tokio::spawn(locks.worker().state(log.clone()).run_until(stop));
    tokio::time::sleep(Duration::from_secs(10)).await;
    let job = locks.queue().get(job_id).await.unwrap().unwrap();
    assert_eq!(job.last_error(), None);
    assert_eq!((job.attempts_made(), job.max_attempts()), (0, 3));
    assert!(log.0.lock().unwrap().is_empty());
    let polls = POLLS.load(Ordering::Relaxed);
    assert!(polls < 100, "the worker was polled {polls} times");
    worker.abort();
}
