//! `shutdown` alone stops a worker. When it returns, each job has its outcome or is back in the
//! queue, because the process may then exit.

use std::pin::pin;
use std::time::Duration;

use futures_util::future::join_all;
use lock_runtime::jobs::{JobState, Ticket};
use lock_runtime::{LockManager, distributed_lock};
use lock_tests::common::LONG;
use lock_tests::{Backend, Fixture, TIMEOUT, Topology, eventually_blocking, on_each_server, poll_until, spawn, within};
use tokio::time::sleep;

use crate::functions::ship;
use crate::support::{Action, Shop, ShopError, counts, fail, get_job, hold, ms, promptly, until_postponed};

#[distributed_lock(key = "order:<order>", on_conflict = "queue", attempts = 1, manager = shop)]
async fn fails_after_gate(#[state] shop: &Shop, order: u64) -> Result<(), ShopError> {
    shop.perform(order, "gate", &Action::Gate).await?;
    shop.perform(order, "failure", &fail()).await.map(drop)
}

#[distributed_lock(key = "order:<order>", on_conflict = "queue", on_lost = "continue", manager = shop)]
async fn continues(#[state] shop: &Shop, order: u64) -> Result<(), ShopError> {
    shop.perform(order, "continues", &Action::Hang).await.map(drop)
}

#[distributed_lock(key = "order:<order>", on_conflict = "queue", compensate = std::future::pending(), manager = shop)]
async fn compensates_forever(#[state] shop: &Shop, order: u64) -> Result<(), ShopError> {
    shop.perform(order, "compensates", &Action::Hang).await.map(drop)
}

#[distributed_lock(key = "order:<order>", on_conflict = "queue", manager = shop)]
async fn blocks(#[state] shop: &Shop, order: u64) -> Result<(), ShopError> {
    shop.perform(order, "blocks", &Action::Succeed).await?;
    tokio::task::block_in_place(|| eventually_blocking("the test ends", TIMEOUT, || shop.runs("the end") > 0));
    Ok(())
}

/// Runs `test` in memory, and on each server at a distance of 40 ms.
async fn on_all_backends(test: impl AsyncFn(Fixture)) {
    let fixtures = [
        Fixture::memory().await,
        Fixture::remote(Topology::Redis, ms(40)).await,
        Fixture::remote(Topology::Postgres, ms(40)).await,
    ];
    join_all(fixtures.map(|fixture| test(fixture))).await;
}

/// Enqueues a job that succeeds and one that dies, each after the gate has opened.
async fn enqueue_success_and_failure(locks: &LockManager, shop: &Shop) {
    let succeeds = ship(shop, 1, "gate".into(), Action::Gate);
    locks.queue().enqueue(succeeds).await.unwrap();
    locks.queue().enqueue(fails_after_gate(shop, 2)).await.unwrap();
}

async fn assert_success_and_failure_are_stored(fixture: &Fixture) {
    let [due, retrying, running, dead] = counts(fixture.another_manager()).await;
    assert_eq!([due, retrying, running, dead], [0, 0, 0, 1], "{}", fixture.name());
}

async fn assert_handed_back(fixture: &Fixture, tickets: &[Ticket]) {
    for ticket in tickets {
        let job = get_job(fixture.another_manager(), *ticket).await;
        assert_eq!(
            (job.state(), job.attempts_made(), job.worker()),
            (JobState::Due, 0, None),
            "{}: {job:?}",
            fixture.name()
        );
    }
}

#[tokio::test]
async fn jobs_that_end_within_grace_have_their_outcomes() {
    on_all_backends(async |fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        enqueue_success_and_failure(locks, &shop).await;
        let worker = spawn(shop.worker(locks).run());
        shop.until_running(2).await;
        let open = async { shop.open_gate(2) };
        promptly("the shutdown", async {
            tokio::join!(biased; locks.shutdown(LONG), open)
        })
        .await;
        assert_success_and_failure_are_stored(&fixture).await;
        promptly("the worker ends", worker).await.unwrap().unwrap();
    })
    .await;
}

#[tokio::test]
async fn shorter_grace_hands_jobs_back() {
    on_all_backends(async |fixture| {
        let (other, shop) = (fixture.another_manager(), Shop::new(fixture.another_manager()));
        let _held = hold(other, 3).await;
        let queue = other.queue();
        let tickets = [
            queue
                .enqueue(ship(&shop, 1, "hangs".into(), Action::Hang))
                .await
                .unwrap(),
            queue.enqueue(continues(&shop, 2)).await.unwrap(),
            shop.enqueue(3, "parked", Action::Succeed).await,
        ];
        for (of_manager, of_worker) in [(ms(100), LONG), (LONG, ms(100))] {
            let locks = fixture.builder().connect().await.unwrap();
            let worker = spawn(shop.worker(&locks).grace(of_worker).run());
            shop.until_running(2).await;
            until_postponed(other, tickets[2]).await;
            promptly("the shutdown", locks.shutdown(of_manager)).await;
            assert_eq!(shop.running(), 0);
            assert_handed_back(&fixture, &tickets).await;
            promptly("the worker ends", worker).await.unwrap().unwrap();
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn jobs_that_cannot_be_stopped_are_handed_back() {
    on_all_backends(async |fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        let tickets = [
            locks.queue().enqueue(blocks(&shop, 1)).await.unwrap(),
            locks.queue().enqueue(compensates_forever(&shop, 2)).await.unwrap(),
        ];
        let _worker = spawn(shop.worker(locks).run());
        shop.until_started(2).await;
        within(TIMEOUT, "the shutdown", locks.shutdown(ms(100))).await;
        assert_handed_back(&fixture, &tickets).await;
        shop.perform(9, "the end", &Action::Succeed).await.unwrap();
    })
    .await;
}

#[tokio::test]
async fn job_is_dropped_before_it_is_handed_back_although_its_worker_is_not_polled() {
    on_all_backends(async |fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        let ticket = locks.queue().enqueue(continues(&shop, 1)).await.unwrap();
        let mut worker = pin!(shop.worker(locks).run());
        poll_until(&mut worker, shop.until_running(1)).await;
        within(TIMEOUT, "the shutdown", locks.shutdown(ms(100))).await;
        assert_handed_back(&fixture, &[ticket]).await;
        assert_eq!(shop.running(), 0);
    })
    .await;
}

/// The bodies return while the server is away. It is back after `outage`.
async fn end_jobs_in_outage(backend: Backend, of_manager: Duration, of_worker: Duration, outage: Duration) {
    let fixture = Fixture::remote(backend.topology(), ms(40)).await;
    // A job then sends its outcome only after the reply to its release.
    let locks = &fixture.builder().wait_for_release(true).connect().await.unwrap();
    let shop = Shop::new(locks);
    enqueue_success_and_failure(locks, &shop).await;
    let _worker = spawn(shop.worker(locks).grace(of_worker).run());
    shop.until_running(2).await;
    fixture.proxies()[0].freeze();
    shop.open_gate(2);
    shop.until_running(0).await;
    let recover = async {
        sleep(outage).await;
        fixture.proxies()[0].thaw();
    };
    tokio::join!(within(TIMEOUT, "the shutdown", locks.shutdown(of_manager)), recover);
    assert_success_and_failure_are_stored(&fixture).await;
}

#[on_each_server]
#[tokio::test]
async fn jobs_that_end_just_within_grace_have_their_outcomes(backend: Backend) {
    end_jobs_in_outage(backend, Duration::ZERO, LONG, ms(200)).await;
    end_jobs_in_outage(backend, LONG, Duration::ZERO, ms(200)).await;
}

/// The outage is longer than the time that a shutdown allows after its grace period.
#[on_each_server]
#[tokio::test]
async fn outcomes_get_the_rest_of_the_grace(backend: Backend) {
    end_jobs_in_outage(backend, LONG, LONG, ms(6_000)).await;
}
