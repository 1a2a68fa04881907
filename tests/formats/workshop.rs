//! A worker at work, with a job in each state that a deploy can interrupt. In the sample its leases
//! have expired, as if it had been killed.

use std::collections::HashMap;
use std::future::pending;

use lock_runtime::jobs::{FailureReason, JobOutcome, JobState, TracePropagation};
use lock_runtime::{LockGuard, LockManager, distributed_lock};
use lock_tests::common::{Count, LONG, ms};
use lock_tests::{Fixture, TIMEOUT, within};
use tracing::Span;

type Error = Box<dyn std::error::Error + Send + Sync>;

enum Version {
    Old,
    New,
}

/// Only the new version's worker has this state.
struct Brush;

// Without `coalesce`, it would depend on timing whether a start is recorded.
#[distributed_lock(key = "<task>", ttl = "10m", on_conflict = "queue", coalesce, manager = locks)]
async fn repair(#[state] locks: &LockManager, #[state] version: &Version, task: String) -> Result<(), Error> {
    match version {
        Version::Old => pending().await,
        Version::New => Ok(()),
    }
}

#[distributed_lock(key = "failing", on_conflict = "queue", retry_delay = "1h", manager = locks)]
async fn replace(#[state] locks: &LockManager) -> Result<(), Error> {
    Err("no parts".into())
}

#[distributed_lock(key = "unsupported", on_conflict = "queue", manager = locks)]
async fn paint(#[state] locks: &LockManager, #[state] _brush: &Brush) -> Result<(), Error> {
    Ok(())
}

/// Counts the runs that get their caller's trace.
struct Traces(Count);

impl TracePropagation for Traces {
    fn inject(&self, carrier: &mut HashMap<String, String>) {
        carrier.insert("traceparent".to_owned(), "caller".to_owned());
    }

    fn extract(&self, carrier: &HashMap<String, String>, _: &Span) {
        if carrier["traceparent"] == "caller" {
            self.0.add();
        }
    }
}

async fn connect(fixture: &Fixture, traced: Count) -> LockManager {
    let builder = fixture.builder().owner("one").trace_propagation(Traces(traced));
    builder.connect().await.unwrap()
}

/// Returns the guard of the lock that a job waits for.
pub(crate) async fn write(fixture: &Fixture) -> LockGuard {
    let locks = connect(fixture, Count::default()).await;
    let request = fixture.another_manager().lock("parked").name("pack").ttl(LONG);
    let (guard, queue) = (request.acquire().await.unwrap(), locks.queue());
    let enqueue = |task: &str| queue.enqueue(repair(&locks, &Version::Old, task.into()));
    for task in ["running", "parked"] {
        enqueue(task).await.unwrap();
    }
    queue.cancel(enqueue("cancelled").await.unwrap()).await.unwrap();
    queue.enqueue(replace(&locks)).await.unwrap();
    queue.enqueue(paint(&locks, &Brush)).await.unwrap();
    let worker = locks.worker().job_ttl(LONG).state(locks.clone()).state(Version::Old);
    tokio::spawn(worker.poll_interval(ms(100)).run_until(pending::<()>()));
    guard
}

pub(crate) async fn read(fixture: &Fixture) {
    let traced = Count::default();
    let locks = connect(fixture, traced.clone()).await;
    let queue = locks.queue();
    let first = async |state| queue.list(state, 0, 1).await.unwrap().remove(0);
    assert_eq!(first(JobState::Retrying).await.last_error(), Some("no parts"));
    let unsupported = first(JobState::Unsupported).await;
    assert_eq!(unsupported.cause(), Some(FailureReason::MissingState));
    let jobs = [first(JobState::Running).await, first(JobState::Due).await, unsupported];

    // A sample has no expiry times of Redis keys.
    for key in ["running", "parked"] {
        locks.force_release(key).await.unwrap();
    }
    let done = within(TIMEOUT, "the jobs", async {
        for job in &jobs {
            assert_eq!(queue.wait(job.id()).await.unwrap(), JobOutcome::Done);
        }
    });
    let worker = locks.worker().state(locks.clone()).state(Version::New).state(Brush);
    worker.run_until(done).await.unwrap();
    assert!(traced.get() >= 3);
}
