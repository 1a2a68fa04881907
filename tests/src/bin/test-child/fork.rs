//! A process that connects, holds a lock, runs a schedule, and then forks. Both sides check their
//! own results. The process prints a line before each step that may send requests, and waits for one.

use std::convert::Infallible;
use std::pin::pin;
use std::time::Duration;

use fork::Fork;
use futures_util::FutureExt;
use lock_runtime::{LockError, LockGuard, LockManager, LockManagerBuilder, distributed_lock};
use lock_tests::common::{LONG, ms};
use lock_tests::{TIMEOUT, poll_until, within};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::Notify;

pub(crate) fn run(url: &str) {
    let runtime = new_runtime();
    let locks = runtime.block_on(builder(url).connect()).unwrap();
    let unused = builder(url).connect_lazy().unwrap();
    // Leaves the thread of a store for reuse, which the child must not take.
    drop(runtime.block_on(builder(url).connect()).unwrap());
    let hold = |key| runtime.block_on(locks.lock(key).ttl(LONG).acquire()).unwrap();
    let guards = [hold("parent:dropped"), hold("parent:released")];
    let has_run = Notify::new();
    let mut schedule = pin!(locks.schedule("parent:schedule").every(ms(100), |_| {
        has_run.notify_one();
        async { Ok::<_, Infallible>(()) }
    }));
    runtime.block_on(poll_until(&mut schedule, async {
        has_run.notified().await;
        // Let the run end, so that the schedule's next step is a request.
        tokio::time::sleep(ms(50)).await;
    }));
    step("connected");

    let Fork::Parent(child) = fork::fork().unwrap() else {
        let runtime = new_runtime();
        runtime.block_on(async {
            drop(schedule.now_or_never());
            within(TIMEOUT, "the child's calls", use_inherited(locks.clone(), guards)).await;
        });
        step("refused");
        runtime.block_on(async {
            let own = builder(url).connect().await.unwrap();
            own.lock("child").run(async {}).await.unwrap();
            let first_use = unused.lock("child").wait(TIMEOUT).run(async {}).await;
            // A store has its thread from the start.
            if url.contains("://") {
                first_use.unwrap();
            } else {
                assert_forked(first_use);
            }
        });
        std::process::exit(0);
    };
    assert_eq!(fork::waitpid(child).unwrap(), 0, "the child has failed");
    for guard in guards {
        runtime.block_on(guard.release()).unwrap();
    }
}

/// Forks two children, one after the other. Each connects, tries one lock, and enqueues a job.
#[cfg(feature = "fast-rng")]
pub(crate) fn run_twice(url: &str) {
    // Seeds the generator that the children inherit.
    let _ = uuid::Uuid::new_v4();
    for _ in 0..2 {
        let Fork::Parent(child) = fork::fork().unwrap() else {
            new_runtime().block_on(async {
                let locks = builder(url).connect().await.unwrap();
                let guard = locks.lock("shared").ttl(LONG).try_acquire().await.unwrap();
                locks.queue().enqueue(job(&locks)).await.unwrap();
                println!("{} {}", uuid::Uuid::new_v4(), guard.is_some());
                std::mem::forget((guard, locks));
            });
            std::process::exit(0);
        };
        assert_eq!(fork::waitpid(child).unwrap(), 0, "the child has failed");
    }
}

async fn use_inherited(locks: LockManager, [dropped, released]: [LockGuard; 2]) {
    assert_forked(locks.lock("child").try_acquire().await);
    assert_forked(
        locks
            .lock("child")
            .fingerprint(())
            .run_once(LONG, async { Ok::<_, LockError>(1) })
            .await,
    );
    assert_forked(locks.election("child").lead(async |_| {}).await);
    assert_forked(locks.election("child").campaign());
    assert_forked(
        locks
            .schedule("child")
            .every(LONG, async |_| Ok::<_, Infallible>(()))
            .await,
    );
    assert_forked(locks.inspect("parent:dropped").await);
    assert_forked(locks.holders("parent:").next().await.unwrap());
    assert_forked(locks.force_release("parent:dropped").await);
    assert_forked(locks.forget("parent:schedule").await);
    assert_forked(job(&locks).await);
    assert_forked(locks.queue().enqueue(job(&locks)).await);
    assert_forked(locks.queue().counts().await);
    assert_forked(locks.worker().state(locks.clone()).run_until(async {}).await);
    assert!(!dropped.lease().is_held());
    assert_forked(dropped.lease().ensure_held());
    assert_forked(dropped.lease().extend().await);
    drop(dropped);
    assert_forked(released.release().await);
    locks.shutdown(Duration::MAX).await;
}

#[distributed_lock(key = "child", on_conflict = "queue", manager = locks)]
async fn job(#[state] locks: &LockManager) -> Result<(), LockError> {
    Ok(())
}

#[track_caller]
fn assert_forked<T>(result: Result<T, LockError>) {
    let error = result.err().expect("the call has succeeded");
    // A store has no job queue.
    let is_unsupported = matches!(error, LockError::Unsupported { .. }) && error.to_string().contains("queue");
    assert!(is_unsupported || matches!(error, LockError::Forked), "{error:?}");
    assert!(!error.is_unavailable(), "{error:?}");
}

/// `url` may also be the path of an SQLite database.
fn builder(url: &str) -> LockManagerBuilder {
    #[cfg(feature = "sqlite")]
    if !url.contains("://") {
        return LockManager::builder().store(lock_tests::sqlite_store::SqliteStore::open(url).unwrap());
    }
    LockManager::builder().url(url)
}

fn new_runtime() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

fn step(line: &str) {
    println!("{line}");
    std::io::stdin().read_line(&mut String::new()).unwrap();
}
