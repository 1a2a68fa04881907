//! Jobs that need a second lock, or wait for other jobs.

use lock_runtime::jobs::{JobState, Outcome};
use lock_runtime::{LockError, LockManager, distributed_lock};
use lock_tests::common::Gate;
use lock_tests::traces::Traces;
use lock_tests::{Backend, Proxy, TIMEOUT, each_backend, eventually, on_each_server};
use tokio::time::sleep;

use crate::functions::ship;
use crate::support::{
    Action, Shop, ShopError, WorkerTask, get_job, hold_key, key, ms, promptly, until_dead, until_done,
};

#[distributed_lock(key = "order:<id>", on_conflict = "queue", attempts = 2, manager = shop)]
#[distributed_lock(key = "courier", permits = 2, on_conflict = "retry", wait = "90s", manager = shop)]
async fn limited(#[state] shop: &Shop, id: u64) -> Result<Outcome<u64>, ShopError> {
    shop.perform(id, "limited", &Action::Gate).await.map(Outcome::Done)
}

#[tokio::test]
async fn semaphore_below_queue_limits_jobs() {
    each_backend(async |fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        let mut job_ids = Vec::new();
        for id in 0..6 {
            job_ids.push(locks.queue().enqueue(limited(&shop, id)).await.unwrap());
        }
        let _worker = shop.work(locks);
        shop.until_running(2).await;
        lock_tests::until_waited_for(locks, "courier").await;
        shop.open_gate(6);
        for job_id in job_ids {
            until_done(locks, job_id).await;
        }
        assert_eq!(shop.max_running(), 2);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn backlog_behind_semaphore_runs_without_using_attempts() {
    #[distributed_lock(key = "export:<id>", on_conflict = "queue", attempts = 1)]
    #[distributed_lock(key = "exports", permits = 2, on_conflict = "retry")]
    async fn export(id: u64) -> Result<(), LockError> {
        sleep(ms(120_000)).await;
        Ok(())
    }
    let traces = Traces::with_filter(|it| it.target() == "lock_runtime::lower_lock");
    let _subscriber = tracing::subscriber::set_default(traces.clone());
    let locks = LockManager::in_memory();
    for id in 0..100 {
        locks.queue().enqueue(export(id)).await.unwrap();
    }
    let workers = (0..4).map(|_| locks.worker().concurrency(4).run_until_idle());
    let reports = futures_util::future::try_join_all(workers).await.unwrap();
    assert_eq!(reports.iter().map(|report| report.done()).sum::<usize>(), 100);
    assert!(reports.iter().all(|report| report.failures().is_empty()));
    // The backlog takes 100 minutes.
    let warnings = traces.warnings("lock_runtime::lower_lock=off");
    assert!((1..=100).contains(&warnings.len()), "{}", warnings.len());
    assert_eq!(warnings[0].fields.get("key"), "exports");
}

#[tokio::test(start_paused = true)]
async fn lower_wait_leaves_half_of_max_hold_for_body_and_is_not_silent() {
    #[distributed_lock(key = "invoice:<id>", on_conflict = "queue", attempts = 1, max_hold = "10m")]
    #[distributed_lock(key = "printer", on_conflict = "retry", wait = "forever")]
    async fn print(id: u64) -> Result<(), LockError> {
        sleep(ms(280_000)).await;
        Ok(())
    }
    let traces = Traces::default();
    let _subscriber = tracing::subscriber::set_default(traces.clone());
    let locks = LockManager::in_memory();
    for id in 0..5 {
        locks.queue().enqueue(print(id)).await.unwrap();
    }
    let worker = lock_tests::spawn(locks.worker().run_until_idle());
    sleep(ms(61_000)).await;
    assert_eq!(traces.warnings("lock_runtime::lower_lock").len(), 1);
    assert_eq!(worker.await.unwrap().unwrap().done(), 5);
}

#[tokio::test]
async fn lower_wait_is_running_and_ends_with_its_worker() {
    each_backend(async |fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        let other = fixture.another_manager();
        let (order, _courier) = (hold_key(other, "order:7").await, hold_key(other, "courier").await);
        let job_id = locks.queue().enqueue(limited(&shop, 7)).await.unwrap();
        let worker = WorkerTask::start(shop.worker(locks).grace(ms(600_000)));
        lock_tests::until_waited_for(other, "order:7").await;
        drop(order);
        lock_tests::until_waited_for(other, "courier").await;
        assert_eq!(get_job(locks, job_id).await.state(), JobState::Running);

        promptly("the worker stops", worker.stop()).await;
        let job = get_job(locks, job_id).await;
        assert_eq!(
            (job.state(), job.attempts_made(), job.last_error()),
            (JobState::Due, 0, None)
        );
        lock_tests::common::free_soon(other, "order:7").await;
    })
    .await;
}

#[on_each_server]
#[tokio::test]
async fn death_of_worker_during_lower_wait_uses_no_attempt(backend: Backend) {
    let server = backend.start();
    let locks = LockManager::connect(server.url()).await.unwrap();
    let _courier = hold_key(&locks, "courier").await;
    let job_id = locks.queue().enqueue(limited(&Shop::new(&locks), 7)).await.unwrap();
    let mut frozen = Vec::new();
    // Two deaths are free for every job, and the fourth worker finds the third one.
    for _ in 0..4 {
        locks.force_release("order:7").await.unwrap();
        let (order, proxy) = (hold_key(&locks, "order:7").await, Proxy::to(&*server));
        let replica = LockManager::connect(proxy.url()).await.unwrap();
        let worker = WorkerTask::start(Shop::new(&replica).worker(&replica).job_ttl(ms(3_000)));
        lock_tests::until_waited_for(&locks, "order:7").await;
        drop(order);
        eventually("the lower wait", TIMEOUT, async || proxy.requests_with("courier") > 0).await;
        proxy.freeze();
        worker.abort().await;
        frozen.push(proxy);
    }
    assert_eq!(get_job(&locks, job_id).await.attempts_made(), 0);
}

#[on_each_server]
#[tokio::test]
async fn suspect_job_lets_another_one_run_during_its_lower_wait(backend: Backend) {
    let server = backend.start();
    let locks = LockManager::connect(server.url()).await.unwrap();
    let courier = hold_key(&locks, "courier").await;
    let shop = Shop::new(&locks);
    let export = locks.queue().enqueue(limited(&shop, 7)).await.unwrap();
    let mail = shop.enqueue_free(8, "mail", Action::Gate).await;

    let mut frozen = Vec::new();
    for _ in 0..2 {
        let proxy = Proxy::to(&*server);
        let replica = LockManager::connect(proxy.url()).await.unwrap();
        let doomed = Shop::new(&replica);
        let worker = WorkerTask::start(doomed.worker(&replica).job_ttl(ms(3_000)));
        doomed.until_running(1).await;
        eventually("the lower wait", TIMEOUT, async || proxy.requests_with("courier") > 0).await;
        proxy.freeze();
        worker.abort().await;
        frozen.push(proxy);
        for order in [7, 8] {
            locks.force_release(key(order)).await.unwrap();
        }
    }

    let mail_lock = hold_key(&locks, "order:8").await;
    let _worker = shop.work(&locks);
    let export_waits = async || lock_tests::common::held(&locks, "order:7").await;
    eventually("the export has its upper lock", TIMEOUT, export_waits).await;
    drop(mail_lock);
    shop.until_running(1).await;
    // The export gets its last lock, but may not run beside the mail.
    drop(courier);
    eventually("the export has stood back", TIMEOUT, async || !export_waits().await).await;
    shop.open_gate(2);
    until_done(&locks, mail).await;
    until_done(&locks, export).await;
    assert_eq!(shop.max_running(), 1);
}

#[tokio::test(start_paused = true)]
async fn run_until_idle_waits_for_lower_lock_of_job_that_has_failed_before() {
    let locks = LockManager::in_memory();
    let shop = Shop::new(&locks);
    locks.queue().enqueue(loses_lower_lock(&shop, &locks)).await.unwrap();
    let run = async || shop.worker(&locks).state(locks.clone()).run_until_idle().await.unwrap();
    assert_eq!(run().await.failures().len(), 1);
    lock_tests::spawn(locks.lock("lower").run(sleep(ms(200_000))));
    sleep(ms(10_000)).await;
    assert_eq!(run().await.failures().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn job_whose_lower_manager_is_shut_down_says_so() {
    let (locks, closed) = (LockManager::in_memory(), LockManager::in_memory());
    let shop = Shop::new(&locks);
    closed.shutdown(ms(0)).await;
    locks.queue().enqueue(loses_lower_lock(&shop, &closed)).await.unwrap();
    let report = shop.worker(&locks).state(closed).run_until_idle().await.unwrap();
    assert!(report.failures()[0].error().contains("shut"), "{report:?}");
}

#[distributed_lock(key = "upper", on_conflict = "queue", attempts = 2, retry_if = |_| false, manager = shop)]
#[distributed_lock(key = "lower", on_conflict = "retry", manager = lower)]
async fn loses_lower_lock(#[state] shop: &Shop, #[state] lower: &LockManager) -> Result<(), ShopError> {
    lower.force_release("lower").await?;
    shop.perform(7, "fenced off", &crate::support::fail()).await.map(drop)
}

#[tokio::test(start_paused = true)]
async fn loss_of_lower_lease_is_retried_despite_retry_if() {
    let locks = LockManager::in_memory();
    let shop = Shop::new(&locks);
    let job_id = locks.queue().enqueue(loses_lower_lock(&shop, &locks)).await.unwrap();
    let _worker = WorkerTask::start(shop.worker(&locks).state(locks.clone()));
    assert_eq!(until_dead(&locks, job_id).await.attempts_made(), 2);
}

#[tokio::test]
async fn outage_of_lower_lock_uses_no_attempt() {
    let (locks, down) = (
        LockManager::in_memory(),
        LockManager::builder().url("redis://127.0.0.1:1"),
    );
    let (shop, down) = (Shop::new(&locks), down.outage_timeout(ms(100)).connect_lazy().unwrap());
    let job_id = locks.queue().enqueue(loses_lower_lock(&shop, &down)).await.unwrap();
    let _worker = WorkerTask::start(shop.worker(&locks).state(down));
    eventually("the job is postponed", TIMEOUT, async || {
        get_job(&locks, job_id).await.last_error().is_some()
    })
    .await;
    assert_eq!(get_job(&locks, job_id).await.attempts_made(), 0);
}

#[tokio::test]
async fn waiting_for_job_of_held_key_is_reentry() {
    each_backend(async |fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        let body = async {
            let child = ship(&shop, 7, "child".into(), Action::Succeed);
            locks.queue().wait(locks.queue().enqueue(child).await?).await
        };
        let error = promptly("the wait", locks.lock(key(7)).run(body))
            .await
            .unwrap()
            .unwrap_err();
        assert!(error.is_reentered(), "{error}");
    })
    .await;
}

#[distributed_lock(key = "parent:<id>", on_conflict = "queue", manager = shop)]
async fn parent(#[state] shop: &Shop, id: u64) -> Result<(), LockError> {
    let (queue, child) = (shop.as_ref().queue(), ship(shop, id, "child".into(), Action::Succeed));
    queue
        .wait(queue.enqueue(child).delay(ms(600_000)).await?)
        .await
        .map(drop)
}

#[tokio::test(start_paused = true)]
async fn worker_warns_when_all_slots_wait_for_jobs() {
    let traces = Traces::default();
    let _subscriber = tracing::subscriber::set_default(traces.clone());
    let locks = LockManager::in_memory();
    let shop = Shop::new(&locks);
    let _worker = WorkerTask::start(shop.worker(&locks).concurrency(2));
    for (id, warnings) in [(1, 0), (2, 1)] {
        locks.queue().enqueue(parent(&shop, id)).await.unwrap();
        sleep(ms(61_000)).await;
        assert_eq!(traces.warnings("lock_runtime::waiting_slots").len(), warnings);
    }
}

/// Calls a function without `manager` on a blocking thread, and in the task of a dropped shield.
#[distributed_lock(key = "outer", on_conflict = "queue", attempts = 1)]
async fn moves_work() -> Result<(), LockError> {
    #[distributed_lock(key = "<key>")]
    async fn locked<T>(key: String, work: impl Future<Output = T>) -> Result<T, LockError> {
        Ok(work.await)
    }
    let blocking = || tokio::runtime::Handle::current().block_on(locked("blocking".into(), async {}));
    lock_runtime::spawn_blocking(blocking).await.unwrap()?;

    let (gate, (report, reported)) = (Gate::default(), tokio::sync::oneshot::channel());
    let (in_shield, (start, started)) = (gate.clone(), tokio::sync::oneshot::channel());
    let shielded = lock_runtime::shield(locked("shielded".into(), async move {
        start.send(()).unwrap();
        in_shield.pass().await;
        report.send(locked("inner".into(), async {}).await)
    }));
    lock_tests::poll_until(shielded, async { started.await.unwrap() }).await;
    gate.open();
    reported.await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn moved_code_keeps_manager_of_its_worker_or_thread() {
    let locks = LockManager::in_memory();
    locks.queue().enqueue(moves_work()).await.unwrap();
    assert_eq!(locks.worker().run_until_idle().await.unwrap().done(), 1);

    let _default = LockManager::in_memory().set_default();
    moves_work().await.unwrap();
}
