//! A job runs under its lock like a direct call, never concurrently with another holder.

use lock_tests::{each_backend, spawn};
use tokio::task::yield_now;

use crate::functions::{ship, ship_around};
use crate::support::{Action, Shop, WorkerTask, assert_exclusive, hold, key, ms, until_done};

#[tokio::test]
async fn job_never_runs_while_guard_holds_its_lock() {
    each_backend(async |fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        let mut guard = hold(fixture.another_manager(), 7).await;
        shop.mark_held(7, true);
        let mut job_ids = Vec::new();
        for number in 0..25 {
            job_ids.push(shop.enqueue(7, &format!("job {number}"), Action::Sleep { ms: 1 }).await);
        }
        let one = shop.work(locks);
        let two = shop.work(fixture.another_manager());
        // In each round, the guard competes with the workers for the lock.
        for _ in 0..15 {
            tokio::time::sleep(ms(3)).await;
            shop.mark_held(7, false);
            guard.release().await.unwrap();
            yield_now().await;
            guard = hold(fixture.another_manager(), 7).await;
            shop.mark_held(7, true);
        }
        shop.mark_held(7, false);
        guard.release().await.unwrap();
        for job_id in job_ids {
            until_done(locks, job_id).await;
        }
        assert_exclusive(&shop);
        one.stop().await;
        two.stop().await;
    })
    .await;
}

#[tokio::test]
async fn jobs_and_direct_calls_for_one_key_never_overlap() {
    each_backend(async |fixture| {
        let shop = Shop::new(fixture.manager());
        let one = shop.work(fixture.manager());
        let two = shop.work(fixture.another_manager());
        let mut callers = Vec::new();
        for caller in 0..6 {
            let locks = [fixture.manager(), fixture.another_manager()][caller % 2];
            let shop = shop.with_manager(locks);
            callers.push(spawn(async move {
                let mut job_ids = Vec::new();
                for number in 0..8 {
                    let name = format!("{caller}: {number}");
                    let outcome = ship(&shop, 7, name, Action::Sleep { ms: 1 }).await.unwrap();
                    job_ids.extend(outcome.id());
                }
                job_ids
            }));
        }
        let mut stored = 0;
        for caller in callers {
            for job_id in caller.await.unwrap() {
                stored += 1;
                until_done(fixture.manager(), job_id).await;
            }
        }
        assert!(stored > 0, "no call was enqueued, so the test proves nothing");
        let mut ended = shop.finished();
        ended.sort();
        ended.dedup();
        assert_eq!((ended.len(), shop.started().len()), (48, 48), "each ran once");
        assert_exclusive(&shop);
        one.stop().await;
        two.stop().await;
    })
    .await;
}

#[tokio::test]
async fn job_acquires_lock_through_manager_of_its_worker() {
    each_backend(async |fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        let job_id = shop.enqueue_free(7, "gate", Action::Gate).await;
        // The manager inside the state uses another namespace.
        let elsewhere = fixture.builder().namespace("elsewhere:").connect().await.unwrap();
        let worker = fixture.another_manager().worker().state(shop.with_manager(&elsewhere));
        let worker = WorkerTask::start(worker);
        shop.until_running(1).await;
        let holder = locks.inspect(key(7)).await.unwrap().unwrap();
        assert_eq!(holder.owner(), "two");
        assert!(elsewhere.inspect(key(7)).await.unwrap().is_none());
        shop.open_gate(1);
        until_done(locks, job_id).await;
        hold(locks, 7).await.release().await.unwrap();
        worker.stop().await;
    })
    .await;
}

#[tokio::test]
async fn reentrant_job_can_reenter_its_lock() {
    each_backend(async |fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        let guard = hold(fixture.another_manager(), 7).await;
        let job_id = ship_around(&shop, 7).await.unwrap().id().unwrap();
        let worker = shop.work(locks);
        guard.release().await.unwrap();
        until_done(locks, job_id).await;
        assert_eq!(shop.finished(), ["inside"]);
        worker.stop().await;
    })
    .await;
}

#[tokio::test]
async fn job_waits_for_key_that_it_was_enqueued_with() {
    tokio::task_local!(static TENANT: &str);
    fn order_key(order: u64) -> String {
        format!("{}:order:{order}", TENANT.try_get().unwrap_or("public"))
    }
    #[lock_runtime::distributed_lock(key = order_key(order), on_conflict = "queue")]
    async fn ship_for_tenant(order: u64) -> Result<(), lock_runtime::LockError> {
        assert_eq!(lock_runtime::current().unwrap().key().as_str(), "acme:order:7");
        Ok(())
    }
    let traces = lock_tests::traces::Traces::of_process();
    each_backend(async |fixture| {
        let locks = fixture.manager();
        let guard = crate::support::hold_key(fixture.another_manager(), "acme:order:7").await;
        let enqueue = async { locks.queue().enqueue(ship_for_tenant(7)).await };
        let job_id = TENANT.scope("acme", enqueue).await.unwrap();
        let worker = crate::support::WorkerTask::start(locks.worker());
        lock_tests::until_waited_for(locks, "acme:order:7").await;
        guard.release().await.unwrap();
        until_done(locks, job_id).await;
        worker.stop().await;
    })
    .await;
    let warnings = traces.events(|event| event.is_warning() && event.fields.say("public:order:7"));
    assert!(!warnings.is_empty());
}
