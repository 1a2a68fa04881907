//! Several workers share the jobs of a namespace, and workers of other namespaces do not get them.

use futures_util::future::join_all;
use lock_runtime::LockManager;
use lock_tests::{Fixture, TIMEOUT, Topology, each_backend, eventually};

use crate::support::{
    Action, BELOW_POLL_INTERVAL, Shop, WorkerTask, assert_exclusive, counts, get_job, hold, ms, until_done,
};

#[tokio::test]
async fn two_workers_share_the_calls() {
    each_backend(async |fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        let first = shop.enqueue_free(1, "one", Action::Gate).await;
        let second = shop.enqueue_free(2, "two", Action::Gate).await;
        let one = WorkerTask::start(shop.worker(locks).concurrency(1));
        let two = WorkerTask::start(shop.worker(fixture.another_manager()).concurrency(1));
        shop.until_running(2).await;
        let mut workers = Vec::new();
        for ticket in [first, second] {
            let job = get_job(locks, ticket).await;
            workers.push(job.worker().unwrap().to_owned());
        }
        workers.sort();
        assert_eq!(workers, ["one", "two"]);
        shop.open_gate(2);
        until_done(locks, first).await;
        until_done(locks, second).await;
        one.stop().await;
        two.stop().await;
    })
    .await;
}

#[tokio::test]
async fn competing_workers_run_each_job_once() {
    each_backend(async |fixture| {
        let shop = Shop::new(fixture.manager());
        let (one, two) = (fixture.manager(), fixture.another_manager());
        let workers = [one, two, one, two].map(|locks| shop.work(locks));
        let mut tickets = Vec::new();
        for order in 0..20 {
            // Each release wakes all workers.
            tickets.push(
                shop.enqueue_free(order, &order.to_string(), Action::Sleep { ms: 1 })
                    .await,
            );
        }
        for (order, ticket) in tickets.into_iter().enumerate() {
            until_done(one, ticket).await;
            assert_eq!(shop.runs(&order.to_string()), 1, "job {order}");
        }
        join_all(workers.map(WorkerTask::stop)).await;
        assert_eq!(shop.started().len(), 20);
        assert_exclusive(&shop);
    })
    .await;
}

#[tokio::test]
async fn workers_of_different_namespaces_do_not_see_each_others_calls() {
    each_backend(async |fixture| {
        let ours = fixture.builder().namespace("ours:").connect().await.unwrap();
        let theirs = fixture.builder().namespace("theirs:").connect().await.unwrap();
        let (our_shop, their_shop) = (Shop::new(&ours), Shop::new(&theirs));
        let their_worker = their_shop.work(&theirs);
        let our_ticket = our_shop.enqueue_free(7, "ours", Action::Succeed).await;
        // After it in time, before it in everything else.
        let their_ticket = their_shop.enqueue_free(7, "theirs", Action::Succeed).await;
        until_done(&theirs, their_ticket).await;
        assert_eq!((our_shop.runs("ours"), their_shop.runs("ours")), (0, 0));
        assert_eq!(counts(&theirs).await, [0; 4]);
        assert_eq!(theirs.queue().get(our_ticket).await.unwrap(), None);
        let [due, delayed, running, dead] = counts(&ours).await;
        assert_eq!((due + delayed, running, dead), (1, 0, 0));
        let _their_lock = hold(&theirs, 7).await;
        let our_worker = our_shop.work(&ours);
        until_done(&ours, our_ticket).await;
        assert_eq!((our_shop.runs("ours"), their_shop.started().len()), (1, 1));
        our_worker.stop().await;
        their_worker.stop().await;
    })
    .await;
}

#[tokio::test]
async fn calls_stored_in_this_process_live_as_long_as_it_does() {
    const URL: &str = "memory://as-long-as-the-process";
    let locks = LockManager::connect(URL).await.unwrap();
    let shop = Shop::new(&locks);
    let guard = hold(&locks, 7).await;
    let ticket = shop.enqueue(7, "later", Action::Succeed).await;
    guard.release().await.unwrap();
    locks.shutdown(TIMEOUT).await;
    // Nobody is left who has anything to do with it.
    drop((shop, locks));

    let locks = LockManager::connect(URL).await.unwrap();
    assert_eq!(counts(&locks).await, [0, 1, 0, 0]);
    let shop = Shop::new(&locks);
    let worker = shop.work(&locks);
    until_done(&locks, ticket).await;
    assert_eq!(shop.finished(), ["later"]);
    worker.stop().await;
}

#[tokio::test]
async fn a_distant_worker_replaces_all_runs_that_have_ended_with_one_request() {
    const CONCURRENCY: usize = 64;
    for topology in [Topology::Redis, Topology::Postgres] {
        let fixture = Fixture::remote(topology, ms(40)).await;
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        join_all((0..CONCURRENCY as u64).map(async |order| {
            let holder = hold(locks, order).await;
            shop.enqueue(order, "first", Action::Gate).await;
            shop.enqueue(order, "second", Action::Gate).await;
            holder.release().await.unwrap();
        }))
        .await;
        let worker = WorkerTask::start(shop.worker(locks).concurrency(CONCURRENCY));
        shop.until_running(CONCURRENCY).await;

        // Only a request for jobs has this text, for those that it makes dead letters.
        let polls = || fixture.proxies()[0].requests_with("no worker could run");
        let before = polls();
        shop.open_gate(CONCURRENCY);
        shop.until_started(2 * CONCURRENCY).await;
        let polls = polls() - before;
        assert!(
            (1..CONCURRENCY / 2).contains(&polls),
            "{polls} requests for {CONCURRENCY} jobs"
        );
        shop.open_gate(CONCURRENCY);
        worker.stop().await;
        assert_exclusive(&shop);
    }
}

#[tokio::test]
async fn a_worker_with_a_backlog_asks_for_the_next_job_before_the_last_one_is_settled() {
    let fixture = Fixture::remote(Topology::Postgres, ms(1)).await;
    let (shop, proxy) = (Shop::new(fixture.manager()), &fixture.proxies()[0]);
    let mut tickets = Vec::new();
    for order in [1, 2] {
        tickets.push(shop.enqueue_retrying(order, "gated", Action::Gate).await);
    }
    let is_due = async || counts(fixture.manager()).await == [2, 0, 0, 0];
    eventually("both are due", TIMEOUT, is_due).await;
    let worker = WorkerTask::start(shop.worker(fixture.manager()).concurrency(1));
    shop.until_running(1).await;
    let polls = || proxy.requests_with("no worker could run");
    let before = polls();
    proxy.freeze();
    shop.open_gate(2);
    eventually("it polls", BELOW_POLL_INTERVAL, async || polls() > before).await;
    proxy.thaw();
    for ticket in tickets {
        until_done(fixture.manager(), ticket).await;
    }
    worker.stop().await;
    assert_eq!(shop.max_running(), 1);
}
