//! When a call becomes a job, and what its caller gets.

use lock_runtime::jobs::{JobState, Outcome};
use lock_runtime::{LockError, LockManager, distributed_lock};
use lock_tests::{DropPoint, Stopwatch, TIMEOUT, drop_at, each_backend, poll_until};
use tokio::sync::mpsc;

use crate::functions::{Receipt, ship, ship_by_default, ship_traced, ship_with_receipt};
use crate::support::{
    Action, BELOW_POLL_INTERVAL, Shop, ShopError, WorkerTask, assert_exclusive, assert_unavailable, counts, fail,
    get_job, hold, key, promptly, until_done, waiting,
};

#[tokio::test]
async fn free_lock_runs_body_without_enqueuing() {
    each_backend(async |fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        let outcome = promptly("it runs", ship(&shop, 7, "first".into(), Action::Succeed))
            .await
            .unwrap();
        assert_eq!(outcome, Outcome::Done(7));
        promptly("it runs", ship_by_default(&shop, 7)).await.unwrap();
        let receipt = promptly("it runs", ship_with_receipt(&shop, 7)).await.unwrap();
        assert_eq!(receipt, Receipt::Shipped);
        assert_eq!(shop.finished(), ["first", "by default", "with receipt"]);
        assert_eq!(counts(locks).await, [0; 4]);
        let free = locks.inspect(key(7)).await.unwrap().is_none();
        assert!(free, "the lock is not free after the call");
    })
    .await;
}

#[tokio::test]
async fn error_of_direct_call_returns_to_caller_without_dead_letter() {
    each_backend(async |fixture| {
        let shop = Shop::new(fixture.manager());
        let result = ship(&shop, 7, "bad".into(), fail()).await;
        assert!(
            matches!(&result, Err(ShopError::Refused(text)) if text == "no stock"),
            "{result:?}"
        );
        assert_eq!(counts(fixture.manager()).await, [0; 4]);
    })
    .await;
}

#[tokio::test]
async fn held_lock_enqueues_job_without_running_body() {
    each_backend(async |fixture| {
        let (shop, started) = (Shop::new(fixture.manager()), Stopwatch::start());
        let _held = hold(fixture.another_manager(), 7).await;
        let job_id = shop.enqueue(7, "later", Action::Succeed).await;
        assert!(started.elapsed() < BELOW_POLL_INTERVAL);
        assert_eq!(shop.started(), [""; 0]);
        assert_eq!(counts(fixture.manager()).await, [1, 0, 0, 0]);
        let job = get_job(fixture.another_manager(), job_id).await;
        assert_eq!(job.id(), job_id);
        assert_eq!(job.state(), JobState::Due);
        assert_eq!(job.key().as_str(), key(7));
        let function = job.function().unwrap();
        assert!(function.ends_with("::functions::ship"), "{function}");
        assert_eq!((job.cause(), job.last_error(), job.worker()), (None, None, None));
        // Identical calls are not deduplicated.
        assert_ne!(shop.enqueue(7, "later", Action::Succeed).await, job_id);
        assert_eq!(counts(fixture.manager()).await, [2, 0, 0, 0]);
    })
    .await;
}

#[tokio::test]
async fn default_is_twenty_attempts() {
    each_backend(async |fixture| {
        let shop = Shop::new(fixture.manager());
        let _held = hold(fixture.another_manager(), 7).await;
        ship_by_default(&shop, 7).await.unwrap();
        assert_eq!(shop.started(), [""; 0]);
        let queue = fixture.manager().queue();
        let jobs = queue.list(JobState::Due, 0, 10).await.unwrap();
        assert_eq!(jobs.len(), 1, "{jobs:?}");
        assert_eq!(jobs[0].max_attempts(), 20);
    })
    .await;
}

#[tokio::test]
async fn custom_return_type_carries_id() {
    each_backend(async |fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        let guard = hold(fixture.another_manager(), 7).await;
        let Receipt::Later(job_id) = ship_with_receipt(&shop, 7).await.unwrap() else {
            panic!("the call ran, although its lock is held");
        };
        let worker = shop.work(locks);
        guard.release().await.unwrap();
        until_done(locks, job_id).await;
        assert_eq!(shop.finished(), ["with receipt"]);
        worker.stop().await;
    })
    .await;
}

#[tokio::test]
async fn enqueue_after_shutdown_is_unavailable() {
    each_backend(async |fixture| {
        let shop = Shop::new(fixture.manager());
        let _held = hold(fixture.another_manager(), 7).await;
        fixture.manager().shutdown(TIMEOUT).await;
        assert_unavailable(&shop, 7).await;
        assert_eq!(counts(fixture.another_manager()).await, [0; 4]);
    })
    .await;
}

#[tokio::test]
async fn jobs_run_for_keys_with_special_characters() {
    each_backend(async |fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        let worker = shop.work(fixture.another_manager());
        for name in ["a b", "{x}", "a*b?[c]", "new\nline", "100%", "\\\"'", "Größe", "}{"] {
            // Hold the lock with a direct call, so that the test need not encode the key itself.
            let outcome = ship_traced(&shop, name.to_owned(), Action::Gate);
            let mut outcome = Box::pin(outcome);
            poll_until(&mut outcome, shop.until_running(1)).await;
            let stored = ship_traced(&shop, name.to_owned(), Action::Succeed).await.unwrap();
            let job_id = stored.id().unwrap_or_else(|| panic!("{name:?} was not enqueued"));
            shop.open_gate(1);
            outcome.await.unwrap();
            until_done(locks, job_id).await;
        }
        assert_eq!(counts(locks).await, [0; 4]);
        worker.stop().await;
    })
    .await;
}

#[tokio::test]
async fn in_memory_jobs_outlive_their_manager() {
    const URL: &str = "memory://as-long-as-the-process";
    let locks = LockManager::connect(URL).await.unwrap();
    let shop = Shop::new(&locks);
    let guard = hold(&locks, 7).await;
    let job_id = shop.enqueue(7, "later", Action::Succeed).await;
    guard.release().await.unwrap();
    locks.shutdown(TIMEOUT).await;
    // Drop every handle to the in-memory store.
    drop((shop, locks));

    let locks = LockManager::connect(URL).await.unwrap();
    assert_eq!(counts(&locks).await, [1, 0, 0, 0]);
    let shop = Shop::new(&locks);
    let worker = shop.work(&locks);
    until_done(&locks, job_id).await;
    assert_eq!(shop.finished(), ["later"]);
    worker.stop().await;
}

#[distributed_lock(key = "saga", on_conflict = "queue", retry_delay = "10ms", manager = locks)]
async fn saga(
    #[state] locks: &LockManager,
    #[state] steps: &mpsc::UnboundedSender<u32>,
    step: u32,
) -> Result<(), LockError> {
    if step < 3 {
        Box::pin(saga(locks, steps, step + 1)).await?;
    }
    steps.send(step).unwrap();
    Ok(())
}

#[tokio::test]
async fn body_can_enqueue_job_for_its_own_key() {
    each_backend(async |fixture| {
        let (locks, (steps, mut done)) = (fixture.manager(), mpsc::unbounded_channel());
        let worker = WorkerTask::start(locks.worker().state(locks.clone()).state(steps.clone()));
        saga(locks, &steps, 1).await.unwrap();
        for step in 1..=3 {
            assert_eq!(promptly("a step", done.recv()).await, Some(step));
        }
        worker.stop().await;
    })
    .await;
}

#[tokio::test]
async fn cancelled_caller_enqueues_at_most_once() {
    each_backend(async |fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        let guard = hold(fixture.another_manager(), 7).await;
        let (mut job_ids, mut gave_up) = (0, 0);
        for point in DropPoint::all().take(15) {
            let call = ship(&shop, 7, format!("job {point:?}"), Action::Succeed);
            match drop_at(point, call).await {
                Some(outcome) => job_ids += u64::from(outcome.unwrap().id().is_some()),
                None => gave_up += 1,
            }
        }
        assert!(job_ids > 0 && gave_up > 0, "{job_ids}, {gave_up}");
        let last = shop.enqueue(7, "last", Action::Succeed).await;
        let stored = waiting(locks).await;
        assert!(stored > job_ids && stored <= job_ids + gave_up + 1, "{stored} calls");
        let worker = shop.work(locks);
        guard.release().await.unwrap();
        until_done(locks, last).await;
        let mut ended = shop.finished();
        ended.sort();
        ended.dedup();
        assert_eq!(
            ended.len(),
            shop.started().len(),
            "a job ran twice: {:?}",
            shop.started()
        );
        assert_exclusive(&shop);
        worker.stop().await;
    })
    .await;
}

#[tokio::test]
async fn cancelled_caller_leaves_lock_free() {
    each_backend(async |fixture| {
        let shop = Shop::new(fixture.manager());
        for point in DropPoint::all().take(15) {
            drop(drop_at(point, ship(&shop, 7, "job".into(), Action::Sleep { ms: 5 })).await);
            // `hold` waits for less than the ttl, so it fails if the lock was leaked.
            hold(fixture.another_manager(), 7).await.release().await.unwrap();
        }
        assert_eq!(counts(fixture.manager()).await, [0; 4]);
    })
    .await;
}

#[test]
fn job_outlives_runtime_of_its_caller() {
    let runtime = || {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        builder.enable_all().build().unwrap()
    };
    runtime().block_on(each_backend(async |fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        let guard = hold(fixture.another_manager(), 7).await;
        let caller = shop.clone();
        let thread = std::thread::spawn(move || runtime().block_on(caller.enqueue(7, "job", Action::Succeed)));
        let job_id = tokio::task::spawn_blocking(|| thread.join().unwrap()).await.unwrap();
        guard.release().await.unwrap();
        let worker = shop.work(locks);
        until_done(locks, job_id).await;
        worker.stop().await;
    }));
}
