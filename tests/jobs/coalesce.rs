//! `coalesce`: one runs, one waits.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use futures_util::future::join_all;
use lock_runtime::jobs::JobId;
use lock_runtime::{LockError, LockManager, distributed_lock};
use lock_tests::{Backend, Fixture, Proxy, TIMEOUT, Topology, each_backend, eventually, on_each_server};

use crate::functions::{rebuild, rebuild_with_retries, ship};
use crate::support::{Action, Shop, counts, fail, get_job, hold, id_of, until_dead, until_done, waiting};

async fn request(shop: &Shop, name: &str, action: Action) -> JobId {
    let queue = shop.as_ref().queue();
    queue.enqueue(rebuild(shop, 7, name.into(), action)).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn equal_calls_during_run_cause_one_more_run() {
    each_backend(async |fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        let worker = shop.work(locks);
        let running = request(&shop, "index", Action::Gate).await;
        shop.until_running(1).await;
        let third = fixture.builder().connect().await.unwrap();
        let shops = [locks, fixture.another_manager(), &third].map(|locks| shop.with_manager(locks));
        let mut job_ids = HashSet::new();
        for _ in 0..10 {
            let calls = shops
                .iter()
                .cycle()
                .zip(0..100)
                .map(async |(shop, number)| match number % 2 {
                    0 => request(shop, "index", Action::Gate).await,
                    _ => id_of(rebuild(shop, 7, "index".into(), Action::Gate).await),
                });
            job_ids.extend(join_all(calls).await);
        }
        let [next] = Vec::from_iter(job_ids)[..] else {
            panic!("more than one job");
        };
        assert_ne!(next, running);
        shop.open_gate(2);
        until_done(locks, next).await;
        assert_eq!((shop.runs("index"), counts(locks).await), (2, [0; 4]));
        worker.stop().await;
    })
    .await;
}

#[tokio::test]
async fn only_last_job_with_same_function_and_arguments_is_shared() {
    each_backend(async |fixture| {
        let (queue, shop) = (fixture.manager().queue(), Shop::new(fixture.manager()));
        let mut job_ids = Vec::new();
        for name in ["a", "a", "b", "a"] {
            job_ids.push(request(&shop, name, Action::Succeed).await);
        }
        let other_function = rebuild_with_retries(&shop, 7, "a".into(), Action::Succeed);
        job_ids.push(queue.enqueue(other_function).await.unwrap());
        for _ in 0..2 {
            job_ids.push(
                queue
                    .enqueue(ship(&shop, 7, "a".into(), Action::Succeed))
                    .await
                    .unwrap(),
            );
        }
        assert_eq!(job_ids[0], job_ids[1]);
        assert_eq!(HashSet::<JobId>::from_iter(job_ids).len(), 6);
    })
    .await;
}

#[tokio::test]
async fn job_that_has_started_or_ended_is_not_shared() {
    each_backend(async |fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        let (queue, worker) = (locks.queue(), shop.work(locks));
        let dead = request(&shop, "dies", fail()).await;
        until_dead(locks, dead).await;
        let call = || queue.enqueue(rebuild_with_retries(&shop, 8, "fails".into(), fail()));
        let failed = call().await.unwrap();
        eventually("a failure", TIMEOUT, async || {
            get_job(locks, failed).await.attempts_made() == 1
        })
        .await;
        worker.stop().await;

        assert_ne!(call().await.unwrap(), failed);
        let cancelled = request(&shop, "dies", fail()).await;
        assert_ne!(cancelled, dead);
        queue.cancel(cancelled).await.unwrap();
        assert_ne!(request(&shop, "dies", fail()).await, cancelled);
    })
    .await;
}

#[tokio::test]
async fn job_that_waits_for_its_lock_is_shared_and_has_no_error() {
    each_backend(async |fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        let (guard, worker) = (hold(locks, 7).await, shop.work(locks));
        let job_id = request(&shop, "index", Action::Succeed).await;
        crate::support::until_postponed(locks, job_id).await;
        assert_eq!(get_job(locks, job_id).await.last_error(), None);
        assert_eq!(request(&shop, "index", Action::Succeed).await, job_id);
        guard.release().await.unwrap();
        until_done(locks, job_id).await;
        worker.stop().await;
    })
    .await;
}

#[tokio::test]
async fn order_of_map_entries_does_not_matter_but_order_of_list_does() {
    #[distributed_lock(key = "tags", on_conflict = "queue", coalesce)]
    async fn tag(_tags: Vec<HashMap<u32, u128>>) -> Result<(), LockError> {
        Ok(())
    }
    let queue = LockManager::in_memory().queue();
    let call = async |values: [u128; 2]| {
        let tags = values.map(|value| (0..20).map(|key| (key, value)).collect());
        queue.enqueue(tag(tags.into())).await.unwrap()
    };
    let job_id = call([u128::MAX, u128::MAX - 1]).await;
    assert_eq!(call([u128::MAX, u128::MAX - 1]).await, job_id);
    assert_ne!(call([u128::MAX - 1, u128::MAX]).await, job_id);
}

#[tokio::test]
async fn lost_reply_or_dropped_call_leaves_one_shared_job() {
    for (topology, enqueue) in [
        (Topology::Redis, "rebuild"),
        (Topology::Postgres, r#""do":"enqueue_all""#),
    ] {
        let fixture = Fixture::remote(topology, Duration::ZERO).await;
        let (locks, proxy) = (fixture.manager(), &fixture.proxies()[0]);
        let first = fixture.builder().connect().await.unwrap();
        let (shop, dropped) = (Shop::new(locks), Shop::new(&first));
        // Load the script, so that the next request has an effect.
        let warm_up = request(&dropped, "index", Action::Succeed).await;
        locks.queue().cancel(warm_up).await.unwrap();

        proxy.freeze_after_the(1, enqueue);
        tokio::select! {
            _ = request(&dropped, "index", Action::Succeed) => panic!("the reply has arrived"),
            () = eventually("the request", TIMEOUT, async || proxy.is_frozen()) => {}
        }
        proxy.thaw();
        eventually("the job", TIMEOUT, async || waiting(locks).await == 1).await;
        proxy.assert_lost_replies(1).await;
        proxy.lose_reply_to(enqueue);
        let job_id = request(&shop, "index", Action::Succeed).await;
        proxy.assert_lost_replies(2).await;
        // The shutdown would wait for a withdrawal of the job.
        first.shutdown(TIMEOUT).await;
        get_job(locks, job_id).await;
        assert_eq!(waiting(locks).await, 1);
    }
}

#[on_each_server]
#[tokio::test]
async fn late_copy_of_coalesced_request_adds_no_job(backend: Backend) {
    let server = backend.start();
    let (direct, proxy) = (Fixture::on(&*server).await, Proxy::to(&*server));
    let locks = LockManager::connect(proxy.url()).await.unwrap();
    let shop = Shop::new(&locks);
    let first = request(&shop, "100", Action::Succeed).await;
    // The manager sends the request again on a new connection.
    proxy.hold_back();
    assert_eq!(request(&shop, "100", Action::Succeed).await, first);
    request(&shop, "200", Action::Succeed).await;
    proxy.let_through();
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(waiting(direct.manager()).await, 2);
}

#[on_each_server]
#[tokio::test]
async fn late_copy_of_refused_request_adds_no_job(backend: Backend) {
    let server = backend.start();
    let proxy = Proxy::to(&*server);
    let locks = LockManager::builder()
        .url(proxy.url())
        .max_jobs(1)
        .connect()
        .await
        .unwrap();
    let shop = Shop::new(&locks);
    let enqueue = async || {
        locks
            .queue()
            .enqueue(ship(&shop, 7, "job".into(), Action::Succeed))
            .await
    };
    let first = enqueue().await.unwrap();
    proxy.hold_back();
    assert!(matches!(enqueue().await, Err(LockError::QueueFull { .. })));
    locks.queue().cancel(first).await.unwrap();
    proxy.let_through();
    tokio::time::sleep(Duration::from_secs(1)).await;
    eventually("no job", TIMEOUT, async || waiting(&locks).await == 0).await;
}
