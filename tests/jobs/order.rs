//! Jobs for one key run in enqueue order, and do not delay jobs for other keys.

use lock_tests::{Fixture, each_backend};

use crate::functions::{ship, ship_by_default, ship_short_delay, ship_with_receipt};
use crate::support::{
    Action, Shop, WorkerTask, assert_exclusive, counts, fail, hold, id_of, until_dead, until_done, until_postponed,
};

#[tokio::test]
async fn postponed_job_keeps_its_place() {
    each_backend(async |fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        let guard = hold(fixture.another_manager(), 7).await;
        let first = id_of(ship_short_delay(&shop, 7, "first".into(), Action::Succeed).await);
        let second = shop.enqueue(7, "second", Action::Succeed).await;
        let worker = shop.work(locks);
        until_postponed(locks, first).await;
        guard.release().await.unwrap();
        until_done(locks, second).await;
        assert_eq!(shop.finished(), ["first", "second"]);
        worker.stop().await;
    })
    .await;
}

#[tokio::test]
async fn each_key_keeps_order_with_several_callers_and_workers() {
    each_backend(async |fixture| {
        const KEYS: u64 = 3;
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        let mut guards = Vec::new();
        for order in 0..KEYS {
            guards.push(hold(fixture.another_manager(), order).await);
        }
        let mut job_ids = Vec::new();
        for number in 0..10 {
            let caller = shop.with_manager([locks, fixture.another_manager()][number % 2]);
            for order in 0..KEYS {
                let name = format!("{order}: {number}");
                job_ids.push(caller.enqueue(order, &name, Action::Sleep { ms: 1 }).await);
            }
        }
        let one = shop.work(locks);
        let two = shop.work(fixture.another_manager());
        for guard in guards {
            guard.release().await.unwrap();
        }
        for job_id in job_ids {
            until_done(locks, job_id).await;
        }
        for order in 0..KEYS {
            let prefix = format!("{order}: ");
            let mut ended = shop.finished();
            ended.retain(|name| name.starts_with(&prefix));
            let expected: Vec<_> = (0..10).map(|number| format!("{order}: {number}")).collect();
            assert_eq!(ended, expected);
        }
        assert_eq!(shop.started().len(), shop.finished().len());
        assert_exclusive(&shop);
        one.stop().await;
        two.stop().await;
    })
    .await;
}

#[tokio::test]
async fn blocked_job_does_not_delay_jobs_for_other_keys() {
    each_backend(async |fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        let guard = hold(fixture.another_manager(), 1).await;
        let first = ship_short_delay(&shop, 1, "held up".into(), Action::Succeed)
            .await
            .unwrap();
        let worker = shop.worker(locks).concurrency(1);
        let worker = WorkerTask::start(worker);
        let other = shop.enqueue_free(2, "free", Action::Succeed).await;
        until_done(locks, other).await;
        assert_eq!(shop.finished(), ["free"]);
        guard.release().await.unwrap();
        until_done(locks, first.id().unwrap()).await;
        worker.stop().await;
    })
    .await;
}

#[tokio::test]
async fn direct_call_queues_behind_unfinished_jobs_but_not_dead_letters() {
    each_backend(async |fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        shop.enqueue_free(1, "old", Action::Succeed).await;
        shop.enqueue(1, "new", Action::Succeed).await;
        let failing = shop.enqueue(1, "failing", Action::Fail("no".to_owned())).await;
        let direct = async |order| ship(&shop, order, "direct".to_owned(), Action::Succeed).await;
        assert!(direct(2).await.unwrap().id().is_none());
        let worker = shop.work(fixture.another_manager());
        until_dead(locks, failing).await;
        assert!(direct(1).await.unwrap().id().is_none());
        assert_eq!(shop.started(), ["direct", "old", "new", "failing", "direct"]);
        worker.stop().await;
    })
    .await;
}

#[tokio::test]
async fn order_survives_restart_of_postgres_sequence() {
    let fixture = Fixture::postgres().await;
    let (shop, names) = (Shop::new(fixture.manager()), ["1", "2", "3", "4", "5", "6", "7", "8"]);
    let mut last = None;
    for name in names {
        if name == "6" {
            let restart = "ALTER SEQUENCE distributed_lock.job_position RESTART";
            fixture.database().unwrap().sql(restart);
        }
        last = Some(shop.enqueue_free(1, name, Action::Succeed).await);
    }
    let worker = shop.work(fixture.manager());
    until_done(fixture.manager(), last.unwrap()).await;
    assert_eq!(shop.started(), names);
    worker.stop().await;
}

#[tokio::test]
async fn jobs_of_different_functions_and_delays_keep_order() {
    each_backend(async |fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        let guard = hold(fixture.another_manager(), 7).await;
        shop.enqueue(7, "ship", Action::Succeed).await;
        ship_short_delay(&shop, 7, "ship soon".into(), Action::Succeed)
            .await
            .unwrap();
        ship_by_default(&shop, 7).await.unwrap();
        ship_with_receipt(&shop, 7).await.unwrap();
        let last = shop.enqueue(7, "last", Action::Succeed).await;
        let worker = shop.work(locks);
        guard.release().await.unwrap();
        until_done(locks, last).await;
        assert_eq!(
            shop.finished(),
            ["ship", "ship soon", "by default", "with receipt", "last"]
        );
        worker.stop().await;
    })
    .await;
}

#[tokio::test]
async fn dead_letters_block_no_later_job() {
    each_backend(async |fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        shop.enqueue_free(1, "fails", fail()).await;
        shop.enqueue(1, "panics", Action::Panic("on purpose".into())).await;
        let same_key = shop.enqueue(1, "same key", Action::Succeed).await;
        let other_key = shop.enqueue_free(2, "other key", Action::Succeed).await;
        let worker = shop.work(locks);
        until_done(locks, same_key).await;
        until_done(locks, other_key).await;
        assert_eq!(counts(locks).await, [0, 0, 0, 2]);
        worker.stop().await;
    })
    .await;
}
