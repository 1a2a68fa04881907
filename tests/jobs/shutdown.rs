//! `shutdown` alone stops a worker. When it returns, each job has its outcome or is back in the
//! queue, because the process may then exit. An operation on the queue is refused, or has its reply.

use std::pin::pin;
use std::time::Duration;

use futures_util::future::{join_all, join4, poll_immediate};
use lock_runtime::jobs::{Cancellation, JobId, JobState};
use lock_runtime::{LockError, LockManager, distributed_lock};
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

#[distributed_lock(key = "direct", on_conflict = "queue", manager = locks)]
async fn direct(#[state] locks: &LockManager) -> Result<(), LockError> {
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

async fn assert_handed_back(fixture: &Fixture, job_ids: &[JobId]) {
    for job_id in job_ids {
        let job = get_job(fixture.another_manager(), *job_id).await;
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
        let job_ids = [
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
            until_postponed(other, job_ids[2]).await;
            promptly("the shutdown", locks.shutdown(of_manager)).await;
            assert_eq!(shop.running(), 0);
            assert_handed_back(&fixture, &job_ids).await;
            promptly("the worker ends", worker).await.unwrap().unwrap();
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn jobs_that_cannot_be_stopped_are_handed_back() {
    on_all_backends(async |fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        let job_ids = [
            locks.queue().enqueue(blocks(&shop, 1)).await.unwrap(),
            locks.queue().enqueue(compensates_forever(&shop, 2)).await.unwrap(),
        ];
        let _worker = spawn(shop.worker(locks).run());
        shop.until_started(2).await;
        within(TIMEOUT, "the shutdown", locks.shutdown(ms(100))).await;
        assert_handed_back(&fixture, &job_ids).await;
        shop.perform(9, "the end", &Action::Succeed).await.unwrap();
    })
    .await;
}

#[tokio::test]
async fn job_is_dropped_before_it_is_handed_back_although_its_worker_is_not_polled() {
    on_all_backends(async |fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        let job_id = locks.queue().enqueue(continues(&shop, 1)).await.unwrap();
        let mut worker = pin!(shop.worker(locks).run());
        poll_until(&mut worker, shop.until_running(1)).await;
        within(TIMEOUT, "the shutdown", locks.shutdown(ms(100))).await;
        assert_handed_back(&fixture, &[job_id]).await;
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

#[tokio::test]
async fn operations_on_their_way_get_their_replies_and_later_ones_change_nothing() {
    on_all_backends(async |fixture| {
        let (other, shop) = (fixture.another_manager(), Shop::new(fixture.another_manager()));
        other.queue().enqueue(fails_after_gate(&shop, 1)).await.unwrap();
        shop.open_gate(1);
        let report = shop.worker(other).run_until_idle().await.unwrap();
        assert_eq!(report.failures().len(), 1);
        let unwanted = other.queue().enqueue(continues(&shop, 2)).await.unwrap();

        let locks = fixture.manager();
        let shop = Shop::new(locks);
        let queue = locks.queue();
        let operations = join4(
            queue.enqueue(continues(&shop, 3)),
            queue.cancel(unwanted),
            queue.retry_all(),
            queue.counts(),
        );
        let shutdown = promptly("the shutdown", locks.shutdown(Duration::ZERO));
        let ((enqueued, cancelled, retried, counted), ()) = tokio::join!(biased; operations, shutdown);
        let enqueued = enqueued.unwrap();
        assert_eq!(cancelled.unwrap(), Cancellation::Cancelled);
        assert_eq!(retried.unwrap(), 1);
        counted.unwrap();

        let errors = [
            queue.enqueue(continues(&shop, 4)).await.unwrap_err(),
            direct(locks).await.unwrap_err(),
            queue.cancel(enqueued).await.unwrap_err(),
            queue.purge(Duration::ZERO).await.unwrap_err(),
        ];
        for error in errors {
            assert!(matches!(error, LockError::ShutDown { .. }), "{error:?}");
        }
        assert_eq!(counts(other).await, [2, 0, 0, 0], "{}", fixture.name());
    })
    .await;
}

#[on_each_server]
#[tokio::test]
async fn enqueue_without_reply_is_unavailable_in_shutdown(backend: Backend) {
    let fixture = Fixture::remote(backend.topology(), ms(1)).await;
    let locks = fixture.builder().outage_timeout(ms(100)).connect().await.unwrap();
    let shop = Shop::new(&locks);
    fixture.proxies()[0].swallow_replies(true);
    let mut enqueue = locks.queue().enqueue(continues(&shop, 1));
    assert!(poll_immediate(&mut enqueue).await.is_none());
    within(TIMEOUT, "the shutdown", locks.shutdown(Duration::ZERO)).await;
    let error = enqueue.await.unwrap_err();
    assert!(matches!(error, LockError::Unavailable { .. }), "{error:?}");
}

/// Otherwise a steady stream of operations would make each shutdown take its 5 s.
#[tokio::test(start_paused = true)]
async fn queue_is_open_to_all_during_grace_and_then_to_compensations() {
    #[distributed_lock(key = "endless", compensate = follow_up(shop), manager = shop)]
    async fn endless(shop: &Shop) -> Result<JobId, LockError> {
        std::future::pending().await
    }
    async fn follow_up(shop: &Shop) -> Result<JobId, LockError> {
        sleep(ms(1_000)).await;
        shop.as_ref().queue().enqueue(continues(shop, 1)).await
    }
    let locks = LockManager::in_memory();
    let shop = Shop::new(&locks);
    let enqueue_after = async |delay| {
        sleep(delay).await;
        locks.queue().enqueue(continues(&shop, 2)).await
    };
    let (compensated, (), in_grace, after_grace) = tokio::join!(
        endless(&shop),
        async {
            sleep(ms(100)).await;
            locks.shutdown(ms(200)).await;
        },
        enqueue_after(ms(200)),
        enqueue_after(ms(400)),
    );
    compensated.unwrap();
    in_grace.unwrap();
    assert!(
        matches!(after_grace, Err(LockError::ShutDown { .. })),
        "{after_grace:?}"
    );
}

/// The proxy accepts connections, and those stay silent even after it works again.
#[on_each_server]
#[tokio::test]
async fn outcome_is_stored_although_earlier_logins_hang(backend: Backend) {
    let fixture = Fixture::remote(backend.topology(), ms(0)).await;
    let (locks, proxy) = (fixture.manager(), &fixture.proxies()[0]);
    let shop = Shop::new(locks);
    let job = ship(&shop, 1, "gate".into(), Action::Gate);
    locks.queue().enqueue(job).await.unwrap();
    let _worker = shop.work(locks);
    shop.until_running(1).await;
    proxy.freeze();
    proxy.cut();
    shop.open_gate(1);
    let recover = async {
        sleep(ms(4_500)).await;
        proxy.hold_back();
        proxy.thaw();
    };
    // The first logins time out just before the proxy is back, and the next only after the shutdown.
    tokio::join!(locks.shutdown(ms(2_300)), recover);
    proxy.cut();
    assert_eq!(counts(fixture.another_manager()).await, [0, 0, 0, 0]);
}
