//! A worker is stopped, dropped, or shut down with its manager: running jobs finish or return to
//! the queue, and none is lost.

use lock_runtime::jobs::{JobId, JobOutcome, Outcome};
use lock_runtime::{LockManager, distributed_lock};
use lock_tests::{Fixture, Topology, each_backend, eventually, spawn};

use crate::functions::ship;
use crate::support::{
    Action, BELOW_POLL_INTERVAL, POLL, Shop, ShopError, WorkerTask, assert_exclusive, counts, enqueue_with, get_job,
    key, ms, promptly, until_done, waiting,
};

/// Waits until the job is back in the queue, with no attempt used and its lock free.
async fn until_returned(locks: &LockManager, job_id: JobId) {
    eventually("the job is back in the queue", BELOW_POLL_INTERVAL, async || {
        waiting(locks).await == 1
    })
    .await;
    let job = get_job(locks, job_id).await;
    assert_eq!(
        (job.attempts_made(), job.cause(), job.worker()),
        (0, None, None),
        "{job:?}"
    );
    let free = async || locks.inspect(key(7)).await.unwrap().is_none();
    eventually("its lock is free", BELOW_POLL_INTERVAL, free).await;
}

#[tokio::test]
async fn stopping_worker_waits_for_running_bodies() {
    each_backend(async |fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        let job_id = shop.enqueue_free(7, "gate", Action::Gate).await;
        let worker = shop.work(locks);
        shop.until_running(1).await;
        let stopped = worker.request_stop();
        tokio::time::sleep(ms(100)).await;
        assert!(!stopped.is_finished(), "it did not wait for the body");
        shop.open_gate(1);
        promptly("the worker stops", stopped).await.unwrap().unwrap();
        assert_eq!(shop.finished(), ["gate"]);
        // The worker settled the job before it stopped.
        assert_eq!(
            fixture.another_manager().queue().wait(job_id).await.unwrap(),
            JobOutcome::Done
        );
        assert_eq!(counts(locks).await, [0; 4]);
    })
    .await;
}

#[tokio::test]
async fn stopping_worker_takes_no_new_jobs() {
    each_backend(async |fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        let first = shop.enqueue_free(1, "runs", Action::Gate).await;
        let worker = WorkerTask::start(shop.worker(locks).concurrency(1));
        shop.until_running(1).await;
        let second = shop.enqueue_free(2, "comes too late", Action::Succeed).await;
        let third = shop.enqueue(1, "comes too late too", Action::Succeed).await;
        let stopped = worker.request_stop();
        // The worker shares this thread, so it sees the stop signal during this sleep.
        tokio::time::sleep(ms(50)).await;
        shop.open_gate(1);
        promptly("the worker stops", stopped).await.unwrap().unwrap();
        until_done(locks, first).await;
        assert_eq!(shop.started(), ["runs"]);
        assert_eq!(waiting(locks).await, 2);
        let worker = shop.work(fixture.another_manager());
        until_done(locks, second).await;
        until_done(locks, third).await;
        worker.stop().await;
    })
    .await;
}

#[tokio::test]
async fn worker_stopped_during_poll_returns_leased_jobs() {
    let fixture = Fixture::remote(Topology::Postgres, ms(1)).await;
    let (shop, proxy) = (Shop::new(fixture.manager()), &fixture.proxies()[0]);
    let job_id = shop.enqueue_free(7, "leased too late", Action::Succeed).await;
    proxy.freeze_before_the(1, POLL);
    let worker = shop.work(fixture.manager());
    eventually("the worker polls", BELOW_POLL_INTERVAL, async || proxy.is_frozen()).await;
    let stopped = worker.request_stop();
    tokio::task::yield_now().await;
    proxy.thaw();
    promptly("the worker stops", stopped).await.unwrap().unwrap();
    assert_eq!(shop.started(), [""; 0]);
    until_returned(fixture.manager(), job_id).await;
}

#[tokio::test]
async fn shutdown_during_poll_returns_leased_jobs() {
    let fixture = Fixture::remote(Topology::Postgres, ms(1)).await;
    let (shop, proxy) = (Shop::new(fixture.manager()), &fixture.proxies()[0]);
    let job_id = shop.enqueue_free(7, "leased too late", Action::Succeed).await;
    proxy.freeze_after_the(1, POLL);
    let _worker = shop.work(fixture.manager());
    eventually("the worker polls", BELOW_POLL_INTERVAL, async || proxy.is_frozen()).await;
    tokio::join!(fixture.manager().shutdown(ms(0)), async {
        tokio::time::sleep(ms(100)).await;
        proxy.thaw();
    });
    until_returned(fixture.another_manager(), job_id).await;
}

#[tokio::test]
async fn job_is_done_if_worker_is_dropped_before_release() {
    for topology in [Topology::Redis, Topology::Postgres] {
        let fixture = Fixture::remote(topology, ms(1)).await;
        let (shop, proxy) = (Shop::new(fixture.manager()), &fixture.proxies()[0]);
        let job_id = shop.enqueue_free(7, "gate", Action::Gate).await;
        let worker = shop.work(fixture.manager());
        shop.until_running(1).await;
        proxy.freeze();
        shop.open_gate(1);
        shop.until_running(0).await;
        worker.abort().await;
        proxy.thaw();
        until_done(fixture.another_manager(), job_id).await;
        assert_eq!(shop.runs("gate"), 1);
    }
}

#[tokio::test]
async fn returned_job_keeps_its_place() {
    each_backend(async |fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        shop.enqueue_free(7, "first", Action::HangOnce).await;
        let worker = shop.work(locks);
        shop.until_running(1).await;
        let last = shop.enqueue(7, "second", Action::Succeed).await;
        worker.abort().await;
        let worker = shop.work(fixture.another_manager());
        until_done(locks, last).await;
        assert_eq!(shop.finished(), ["first", "second"]);
        worker.stop().await;
    })
    .await;
}

/// Waits for `Shop::open_gate`, and then acquires a second lock.
#[distributed_lock(key = "order:<order>", on_conflict = "queue", retry_delay = "1h", manager = shop)]
async fn ship_with_another(#[state] shop: &Shop, order: u64, other: u64) -> Result<Outcome<u64>, ShopError> {
    shop.perform(order, "outer", &Action::Gate).await?;
    ship(shop, other, "inner".to_owned(), Action::Succeed).await
}

#[tokio::test]
async fn running_job_acquires_second_lock_and_finishes_during_shutdown() {
    each_backend(async |fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        let job_id = enqueue_with(fixture.another_manager(), "order:7", ship_with_another(&shop, 7, 8)).await;
        let worker = shop.work(locks);
        shop.until_running(1).await;
        let shutdown = locks.shutdown(BELOW_POLL_INTERVAL);
        let opens = async {
            // After this yield, the shutdown has started.
            tokio::task::yield_now().await;
            shop.open_gate(1);
        };
        tokio::join!(shutdown, opens);
        until_done(fixture.another_manager(), job_id).await;
        assert_eq!(shop.finished(), ["outer", "inner"]);
        eventually("the worker has ended", BELOW_POLL_INTERVAL, async || {
            !worker.is_running()
        })
        .await;
    })
    .await;
}

#[tokio::test]
async fn worker_returns_jobs_when_its_runtime_ends() {
    each_backend(async |fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        let job_id = shop.enqueue_free(7, "job", Action::HangOnce).await;
        let worker = shop.worker(fixture.another_manager());
        let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
        let thread = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            let runtime = runtime.unwrap();
            runtime.block_on(async {
                let worker = spawn(worker.run_until(std::future::pending::<()>()));
                // The end of the runtime drops the worker while its body runs.
                let _ = stopped.await;
                drop(worker);
            });
        });
        shop.until_running(1).await;
        stop.send(()).unwrap();
        tokio::task::spawn_blocking(|| thread.join().unwrap()).await.unwrap();
        eventually("the body is dropped", BELOW_POLL_INTERVAL, async || shop.running() == 0).await;
        // The job must return long before its lease would expire.
        let worker = shop.work(locks);
        until_done(locks, job_id).await;
        assert_exclusive(&shop);
        worker.stop().await;
    })
    .await;
}

#[distributed_lock(key = "order:7", on_conflict = "queue", compensate = refund(shop, undo), manager = shop)]
async fn charge(#[state] shop: &Shop, undo: Action) -> Result<(), ShopError> {
    shop.perform(7, "charge", &Action::Gate).await.map(drop)
}

#[distributed_lock(key = "order:8", manager = shop)]
async fn refund(shop: &Shop, action: Action) -> Result<(), ShopError> {
    shop.perform(8, "refund", &action).await.map(drop)
}

#[tokio::test(start_paused = true)]
async fn end_of_grace_runs_compensation_and_returns_job() {
    for undo in [Action::Succeed, crate::support::fail(), Action::Gate] {
        let locks = LockManager::in_memory();
        let shop = Shop::new(&locks);
        let job_id = locks.queue().enqueue(charge(&shop, undo)).await.unwrap();
        let worker = WorkerTask::start(shop.worker(&locks).grace(ms(100)));
        shop.until_running(1).await;
        worker.stop().await;
        assert_eq!(shop.started(), ["charge", "refund"]);
        until_returned(&locks, job_id).await;
    }
}

/// Blocks its thread until the worker has stopped. If it `watches` its lease, it returns early.
async fn block(shop: &Shop, watches: bool) -> Result<(), ShopError> {
    shop.perform(7, "first part", &Action::Succeed).await?;
    let lease = lock_runtime::current().unwrap();
    let is_over = || {
        if watches {
            !lease.is_held()
        } else {
            shop.runs("the worker has stopped") > 0
        }
    };
    tokio::task::block_in_place(|| lock_tests::eventually_blocking("the stop", lock_tests::TIMEOUT, is_over));
    Ok(())
}

#[distributed_lock(key = "order:7", on_conflict = "queue", compensate = refund(shop, Action::Succeed), manager = shop)]
async fn blocks(#[state] shop: &Shop, watches: bool) -> Result<(), ShopError> {
    block(shop, watches).await
}

#[distributed_lock(key = "order:7", on_conflict = "queue", on_lost = "continue", manager = shop)]
async fn blocks_and_continues(#[state] shop: &Shop, watches: bool) -> Result<(), ShopError> {
    block(shop, watches).await
}

#[tokio::test(flavor = "multi_thread")]
async fn job_that_blocks_past_grace_is_done_unless_it_has_seen_its_stop() {
    let case = async |(continues, watches)| {
        let locks = LockManager::in_memory();
        let shop = Shop::new(&locks);
        let job_id = match continues {
            true => locks
                .queue()
                .enqueue(blocks_and_continues(&shop, watches))
                .await
                .unwrap(),
            false => locks.queue().enqueue(blocks(&shop, watches)).await.unwrap(),
        };
        let worker = WorkerTask::start(shop.worker(&locks).grace(ms(100)));
        shop.until_started(1).await;
        worker.request_stop().await.unwrap().unwrap();
        shop.perform(9, "the worker has stopped", &Action::Succeed)
            .await
            .unwrap();
        match watches {
            true => until_returned(&locks, job_id).await,
            false => until_done(&locks, job_id).await,
        }
        assert_eq!(shop.runs("refund") > 0, watches && !continues);
    };
    futures_util::future::join_all([(false, false), (false, true), (true, false), (true, true)].map(case)).await;
}

#[lock_tests::on_each_server]
#[tokio::test]
async fn warning_names_finished_jobs_whose_outcome_was_not_saved(backend: lock_tests::Backend) {
    let traces = lock_tests::traces::Traces::of_process();
    for shuts_down in [false, true] {
        let fixture = lock_tests::Fixture::remote(backend.topology(), ms(0)).await;
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        let job_ids = [
            shop.enqueue_free(1, "a", Action::Gate).await,
            shop.enqueue_free(2, "b", Action::Gate).await,
        ];
        let grace = if shuts_down { lock_tests::TIMEOUT } else { ms(100) };
        let worker = WorkerTask::start(shop.worker(locks).grace(grace).poll_interval(lock_tests::common::LONG));
        shop.until_running(2).await;
        fixture.proxies()[0].freeze();
        shop.open_gate(2);
        shop.until_running(0).await;
        if shuts_down {
            locks.shutdown(ms(100)).await;
        }
        worker.request_stop().await.unwrap().unwrap();
        let warnings = traces.warnings("stopped before it could save the outcome");
        for job_id in job_ids.map(|job_id| job_id.to_string()) {
            assert!(
                warnings
                    .iter()
                    .any(|warning| warning.fields.get("job_ids").contains(&job_id)),
                "{warnings:?}"
            );
        }
    }
}
