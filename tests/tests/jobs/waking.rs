//! What makes a job run: the release of its lock, the expiry of its lock, or otherwise its due
//! time.

use std::sync::Arc;
use std::time::{Duration, Instant};

use lock_runtime::{LockError, LockGuard, LockManager, distributed_lock};
use lock_tests::{Fixture, TIMEOUT, each_backend, eventually, spawn};
use tokio::sync::Notify;

use crate::functions::{ship, ship_short_delay};
use crate::support::{Action, Shop, WorkerTask, hold, key, ms, promptly, until_done};

/// A call with a delay of an hour, for which a worker of the first manager waits, and who holds its
/// lock.
struct Scene {
    fixture: Fixture,
    shop: Shop,
    worker: WorkerTask,
    guard: LockGuard,
}

impl Scene {
    async fn new(fixture: Fixture, holder: usize) -> Scene {
        let shop = Shop::new(fixture.manager());
        let guard = hold([fixture.manager(), fixture.another_manager()][holder], 7).await;
        let worker = shop.work(fixture.manager());
        Scene {
            fixture,
            shop,
            worker,
            guard,
        }
    }
}

/// Whoever holds the lock, and however it is released.
async fn runs_soon_after(holder: usize, release: impl AsyncFn(&Fixture, LockGuard)) {
    each_backend(async |fixture| {
        let scene = Scene::new(fixture, holder).await;
        let (locks, shop) = (scene.fixture.manager(), &scene.shop);
        let ticket = shop
            .with_manager(scene.fixture.another_manager())
            .enqueue(7, "job", Action::Succeed)
            .await;
        // Both whoever waits already and whoever comes to it now.
        shop.mark_held(7, true);
        tokio::time::sleep(ms(100)).await;
        assert_eq!(shop.started(), [""; 0]);
        shop.mark_held(7, false);
        release(&scene.fixture, scene.guard).await;
        until_done(locks, ticket).await;
        assert_eq!(shop.finished(), ["job"]);
        scene.worker.stop().await;
    })
    .await;
}

#[tokio::test]
async fn a_call_runs_soon_after_the_release_of_another_manager() {
    runs_soon_after(1, async |_, guard| guard.release().await.unwrap()).await;
}

#[tokio::test]
async fn a_call_runs_soon_after_the_release_of_the_workers_manager() {
    runs_soon_after(0, async |_, guard| guard.release().await.unwrap()).await;
}

#[tokio::test]
async fn a_call_runs_soon_after_the_guard_is_dropped() {
    runs_soon_after(1, async |_, guard| drop(guard)).await;
}

#[tokio::test]
async fn a_call_runs_soon_after_an_operator_frees_the_lock() {
    runs_soon_after(1, async |fixture, guard| {
        assert!(fixture.another_manager().force_release(key(7)).await.unwrap());
        drop(guard);
    })
    .await;
}

#[tokio::test]
async fn a_call_runs_soon_after_the_body_ends_that_it_met() {
    #[distributed_lock(key = "order:7", ttl = "60s", manager = locks)]
    async fn holds(locks: LockManager, entered: Arc<Notify>, release: Arc<Notify>) -> Result<(), LockError> {
        entered.notify_one();
        release.notified().await;
        Ok(())
    }
    each_backend(async |fixture| {
        let shop = Shop::new(fixture.manager());
        let worker = shop.work(fixture.manager());
        let (entered, release) = (Arc::new(Notify::new()), Arc::new(Notify::new()));
        let locks = fixture.another_manager().clone();
        let holder = spawn(holds(locks, entered.clone(), release.clone()));
        promptly("the body has begun", entered.notified()).await;
        let ticket = shop.enqueue(7, "job", Action::Succeed).await;
        release.notify_one();
        until_done(fixture.manager(), ticket).await;
        holder.await.unwrap().unwrap();
        worker.stop().await;
    })
    .await;
}

#[tokio::test]
async fn a_call_runs_soon_after_the_lock_has_expired_and_not_before() {
    each_backend(async |fixture| {
        let (ttl, started) = (ms(1_500), Instant::now());
        let lock = fixture.another_manager().lock(key(7)).ttl(ttl).never_renew();
        let holder = lock.acquire().await.unwrap();
        let shop = Shop::new(fixture.manager());
        let worker = shop.work(fixture.manager());
        let ticket = shop.enqueue(7, "job", Action::Succeed).await;
        shop.until_started(1).await;
        let waited = started.elapsed();
        assert!(waited >= ttl - ms(20), "it began after {waited:?}");
        assert!(!holder.lease().is_held());
        until_done(fixture.manager(), ticket).await;
        worker.stop().await;
    })
    .await;
}

#[tokio::test]
async fn a_call_runs_soon_after_a_foreign_clients_lock_has_expired() {
    let fixture = Fixture::redis().await;
    let server = fixture.server().unwrap();
    server.cli(&["SET", "lock:order:7", "somebody-else", "NX", "PX", "1500"]);
    let shop = Shop::new(fixture.manager());
    let worker = shop.work(fixture.manager());
    let ticket = shop.enqueue(7, "job", Action::Succeed).await;
    assert_eq!(shop.started(), [""; 0]);
    until_done(fixture.manager(), ticket).await;
    worker.stop().await;
}

#[tokio::test]
async fn a_call_runs_by_its_due_time_when_nothing_wakes_anybody() {
    let fixture = Fixture::redis().await;
    let server = fixture.server().unwrap();
    server.cli(&["SET", "lock:order:7", "somebody-else", "NX", "PX", "60000"]);
    let shop = Shop::new(fixture.manager());
    let worker = shop.work(fixture.manager());
    let outcome = ship_short_delay(&shop, 7, "job".into(), Action::Succeed).await.unwrap();
    // In silence, as a client that knows nothing of us does it.
    server.cli(&["DEL", "lock:order:7"]);
    until_done(fixture.manager(), outcome.ticket().unwrap()).await;
    worker.stop().await;
}

#[tokio::test]
async fn a_call_runs_when_a_worker_starts_after_the_lock_was_released() {
    each_backend(async |fixture| {
        let shop = Shop::new(fixture.manager());
        let ticket = shop.enqueue_free(7, "job", Action::Succeed).await;
        let worker = shop.work(fixture.another_manager());
        until_done(fixture.manager(), ticket).await;
        worker.stop().await;
    })
    .await;
}

#[tokio::test]
async fn a_call_that_is_stored_while_a_worker_is_idle_runs_soon() {
    each_backend(async |fixture| {
        let shop = Shop::new(fixture.manager());
        let worker = shop.work(fixture.another_manager());
        for round in 0..10 {
            let ticket = shop
                .enqueue_free(round % 3, &format!("job {round}"), Action::Succeed)
                .await;
            until_done(fixture.manager(), ticket).await;
        }
        worker.stop().await;
    })
    .await;
}

#[tokio::test]
async fn no_release_is_missed_that_falls_into_the_moment_of_storing() {
    each_backend(async |fixture| {
        let shop = Shop::new(fixture.manager());
        let worker = shop.work(fixture.manager());
        for round in 0..40 {
            let guard = hold(fixture.another_manager(), 7).await;
            let caller = shop.clone();
            let name = format!("job {round}");
            let call = spawn(async move { ship(&caller, 7, name, Action::Succeed).await });
            // The release falls into every moment between the refusal, the storing and the worker's
            // watch.
            let started = Instant::now();
            while started.elapsed() < Duration::from_micros(round * 100) {
                tokio::task::yield_now().await;
            }
            guard.release().await.unwrap();
            if let Some(ticket) = call.await.unwrap().unwrap().ticket() {
                until_done(fixture.manager(), ticket).await;
            }
        }
        assert_eq!(shop.finished().len(), 40);
        worker.stop().await;
    })
    .await;
}

#[tokio::test]
async fn a_waiting_worker_whose_connections_are_cut_is_woken_all_the_same() {
    let fixture = Fixture::redis().await;
    let server = fixture.server().unwrap();
    let guard = hold(fixture.another_manager(), 7).await;
    let shop = Shop::new(fixture.manager());
    let worker = shop.work(fixture.manager());
    let ticket = shop.enqueue(7, "job", Action::Succeed).await;
    // Everybody but the harness, twice: also whoever was just coming back.
    for _ in 0..2 {
        server.cli(&["CLIENT", "KILL", "USER", "default"]);
    }
    guard.release().await.unwrap();
    until_done(fixture.manager(), ticket).await;
    worker.stop().await;
}

#[tokio::test]
async fn a_worker_goes_on_when_the_server_was_away() {
    let fixture = Fixture::redis().await;
    let server = fixture.server().unwrap();
    let shop = Shop::new(fixture.manager());
    let first = shop.enqueue_retrying_free(7, "before", Action::Succeed).await;
    server.pause();
    let worker = shop.work(fixture.another_manager());
    // As long as any request waits for its answer.
    fixture.manager().queue().counts().await.unwrap_err();
    assert!(worker.is_running());
    server.resume();
    let queue = fixture.manager().queue();
    eventually("the call has run", TIMEOUT, async || {
        queue.get(first).await.is_ok_and(|call| call.is_none())
    })
    .await;
    let second = shop.enqueue_retrying_free(7, "after", Action::Succeed).await;
    until_done(fixture.manager(), second).await;
    worker.stop().await;
}

#[tokio::test]
async fn a_job_waits_for_its_lock_however_many_workers_look_at_it() {
    each_backend(async |fixture| {
        let shop = Shop::new(fixture.manager());
        let guard = hold(fixture.another_manager(), 7).await;
        let ticket = shop.enqueue(7, "job", Action::Succeed).await;
        let one = shop.work(fixture.manager());
        let two = shop.work(fixture.another_manager());
        let other = shop.enqueue_free(8, "another", Action::Succeed).await;
        until_done(fixture.manager(), other).await;
        assert_eq!(shop.runs("job"), 0);
        guard.release().await.unwrap();
        promptly("it runs", async {
            while shop.runs("job") == 0 {
                tokio::time::sleep(ms(5)).await;
            }
        })
        .await;
        until_done(fixture.manager(), ticket).await;
        assert_eq!(shop.runs("job"), 1);
        one.stop().await;
        two.stop().await;
    })
    .await;
}
