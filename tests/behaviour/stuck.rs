//! Warnings about work that may be stuck, or whose compensation cannot run.

use std::future::pending;
use std::pin::pin;
use std::time::Duration;

use lock_runtime::{LockError, LockManager, distributed_lock, shield};
use lock_tests::common::{Count, ms};
use lock_tests::traces::Traces;
use lock_tests::{poll_until, spawn};
use tokio::time::sleep;
use tracing::subscriber::set_default;

const MINUTE: Duration = Duration::from_secs(60);

#[track_caller]
fn assert_warnings(traces: &Traces, text: &str, count: usize, function: &str) {
    let warnings = traces.warnings(text);
    assert_eq!(warnings.len(), count, "{warnings:?}");
    for warning in warnings {
        assert_eq!(warning.fields.get("key"), "stock");
        assert!(warning.fields.get("function").ends_with(function), "{warning:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn long_waits_and_long_body_warn_once() {
    #[distributed_lock(key = "stock", on_conflict = "retry", wait = "24h", manager = locks)]
    async fn hang(locks: LockManager) -> Result<(), LockError> {
        pending().await
    }
    let traces = Traces::default();
    let _subscriber = set_default(traces.clone());
    let locks = LockManager::in_memory();
    for _ in 0..3 {
        spawn(hang(locks.clone()));
    }
    for (time, waits, bodies) in [
        (ms(59_000), 0, 0),
        (ms(2_000), 1, 0),
        (MINUTE * 4, 1, 1),
        (MINUTE * 60, 1, 1),
    ] {
        sleep(time).await;
        assert_warnings(&traces, "lock_runtime::long_wait", waits, "hang");
        assert_warnings(&traces, "lock_runtime::long_body", bodies, "hang");
    }
}

#[tokio::test(start_paused = true)]
async fn long_wait_for_several_keys_names_held_one() {
    let traces = Traces::default();
    let _subscriber = set_default(traces.clone());
    let locks = LockManager::in_memory();
    let _guard = locks.lock("stock").acquire().await.unwrap();
    let request = locks.lock_all(["order", "stock"]).name("ship").wait(MINUTE * 2);
    request.acquire().await.unwrap_err();
    assert_warnings(&traces, "lock_runtime::long_wait", 1, "ship");
}

#[tokio::test(start_paused = true)]
async fn warning_reaches_every_filter_that_admits_it() {
    for traces in [
        Traces::with_filter(|it| it.is_event()),
        Traces::with_filter(|it| *it.level() == tracing::Level::WARN),
        Traces::with_filter(|it| it.target() == "lock_runtime::long_body"),
    ] {
        let _subscriber = set_default(traces.clone());
        let request = LockManager::in_memory().lock("stock").name("count");
        request.run(sleep(MINUTE * 6)).await.unwrap();
        assert_warnings(&traces, "lock_runtime::long_body", 1, "count");
    }
}

#[tokio::test(start_paused = true)]
async fn leader_standby_guard_and_limited_body_do_not_warn() {
    #[distributed_lock(key = "import", max_hold = "1h", manager = locks)]
    #[distributed_lock(key = "disk", manager = locks)]
    async fn import(locks: &LockManager) -> Result<(), LockError> {
        sleep(MINUTE * 10).await;
        Ok(())
    }
    let traces = Traces::default();
    let _subscriber = set_default(traces.clone());
    let locks = LockManager::in_memory();
    for _ in 0..2 {
        spawn(locks.election("feed").lead(|_| pending::<()>()));
    }
    let _guard = locks.lock("guard").acquire().await.unwrap();
    import(&locks).await.unwrap();
    assert_warnings(&traces, "", 0, "");
}

#[tokio::test(start_paused = true)]
async fn call_that_is_left_in_its_lower_wait_warns_once() {
    #[distributed_lock(key = "stock", manager = locks)]
    #[distributed_lock(key = "courier", on_conflict = "retry", wait = wait, manager = locks)]
    async fn ship(locks: &LockManager, wait: Duration) -> Result<(), LockError> {
        Ok(())
    }
    // The second call has warned of its long wait before it is left.
    for (wait, polled_for) in [(ms(5_000), ms(1_000)), (MINUTE * 600, MINUTE * 10)] {
        let traces = Traces::default();
        let _subscriber = set_default(traces.clone());
        let locks = LockManager::in_memory();
        let _courier = locks.lock("courier").acquire().await.unwrap();
        let mut call = pin!(ship(&locks, wait));
        poll_until(&mut call, sleep(polled_for)).await;
        assert_warnings(&traces, "not been polled", 0, "ship");
        for time in [MINUTE * 6, MINUTE * 60] {
            sleep(time).await;
            assert_warnings(&traces, "not been polled", 1, "ship");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn max_hold_does_not_excuse_call_that_is_left_in_its_lower_wait() {
    #[distributed_lock(key = "stock", max_hold = "1h", manager = locks)]
    #[distributed_lock(key = "courier", on_conflict = "retry", manager = locks)]
    async fn ship(locks: &LockManager) -> Result<(), LockError> {
        Ok(())
    }
    let traces = Traces::default();
    let _subscriber = set_default(traces.clone());
    let locks = LockManager::in_memory();
    let _courier = locks.lock("courier").acquire().await.unwrap();
    let mut call = pin!(ship(&locks));
    poll_until(&mut call, sleep(ms(1_000))).await;
    sleep(MINUTE * 6).await;
    assert_warnings(&traces, "not been polled", 1, "ship");
}

#[tokio::test(start_paused = true)]
async fn body_whose_locks_all_have_max_hold_does_not_warn() {
    #[distributed_lock(key = "import", max_hold = "1h", manager = locks)]
    #[distributed_lock(key = "disk", max_hold = "1h", manager = locks)]
    async fn import(locks: &LockManager) -> Result<(), LockError> {
        sleep(MINUTE * 10).await;
        Ok(())
    }
    let traces = Traces::default();
    let _subscriber = set_default(traces.clone());
    import(&LockManager::in_memory()).await.unwrap();
    assert_warnings(&traces, "", 0, "");
}

#[tokio::test(start_paused = true)]
async fn two_long_waits_warn_once_whether_or_not_first_is_polled() {
    #[distributed_lock(key = "order", on_conflict = "retry", wait = "24h", manager = locks)]
    #[distributed_lock(key = "stock", on_conflict = "retry", wait = "24h", manager = locks)]
    async fn ship(locks: &LockManager) -> Result<(), LockError> {
        Ok(())
    }
    for (polled_for, key) in [(ms(1_000), "stock"), (MINUTE * 2, "order")] {
        let traces = Traces::default();
        let _subscriber = set_default(traces.clone());
        let locks = LockManager::in_memory();
        let order = locks.lock("order").acquire().await.unwrap();
        let _stock = locks.lock("stock").acquire().await.unwrap();
        let mut call = pin!(ship(&locks));
        poll_until(&mut call, sleep(polled_for)).await;
        drop(order);
        sleep(MINUTE * 2).await;
        poll_until(&mut call, sleep(MINUTE * 60)).await;
        let warnings = traces.warnings("lock_runtime::long_wait");
        let keys: Vec<_> = warnings.iter().map(|warning| warning.fields.get("key")).collect();
        assert_eq!(keys, [key]);
    }
}

#[tokio::test(start_paused = true)]
async fn long_body_names_lease_that_is_left() {
    #[distributed_lock(key = "stock", on_lost = "continue", manager = upper)]
    #[distributed_lock(key = "order", on_lost = "continue", manager = lower)]
    async fn hang(upper: LockManager, lower: LockManager) -> Result<(), LockError> {
        pending().await
    }
    let traces = Traces::default();
    let _subscriber = set_default(traces.clone());
    let lower = LockManager::in_memory();
    spawn(hang(LockManager::in_memory(), lower.clone()));
    sleep(MINUTE).await;
    lower.shutdown(Duration::ZERO).await;
    assert_warnings(&traces, "lock_runtime::long_body", 0, "hang");
    sleep(MINUTE * 5).await;
    assert_warnings(&traces, "lock_runtime::long_body", 1, "hang");
}

#[tokio::test(start_paused = true)]
async fn unpolled_body_warns_of_lock_that_outlasts_max_hold_of_another() {
    #[distributed_lock(key = "import", max_hold = "1h", manager = locks)]
    #[distributed_lock(key = "stock", shared, manager = locks)]
    async fn import(locks: &LockManager) -> Result<(), LockError> {
        pending().await
    }
    let traces = Traces::default();
    let _subscriber = set_default(traces.clone());
    let locks = LockManager::in_memory();
    let mut call = pin!(import(&locks));
    poll_until(&mut call, sleep(MINUTE)).await;
    for (time, bodies) in [(MINUTE * 60, 0), (MINUTE * 5, 1)] {
        sleep(time).await;
        assert_warnings(&traces, "lock_runtime::long_body", bodies, "import");
    }
}

#[tokio::test(start_paused = true)]
async fn closure_that_keeps_lock_of_returned_call_warns() {
    let traces = Traces::default();
    let _subscriber = set_default(traces.clone());
    let (finish, finished) = std::sync::mpsc::channel::<()>();
    let body = async { drop(lock_runtime::spawn_blocking(move || finished.recv())) };
    let locks = LockManager::in_memory();
    locks.lock("stock").name("render").run(body).await.unwrap();
    // A paused clock does not advance by itself while a blocking task runs.
    for _ in 0..360 {
        tokio::time::advance(ms(1_000)).await;
    }
    assert_warnings(&traces, "lock_runtime::long_body", 1, "render");
    drop(finish);
}

#[distributed_lock(key = "stock", reentrant, ttl = "2s", renew = false, compensate = undo(undone), manager = locks)]
async fn reserve(locks: LockManager, undone: Count, work: Duration) -> Result<(), LockError> {
    sleep(work).await;
    Ok(())
}

async fn undo(undone: Count) -> Result<(), LockError> {
    undone.add();
    Ok(())
}

/// Returns true if `reserve` runs here in a shield, and is refused without one.
async fn needs_shield(locks: &LockManager) -> bool {
    let call = || reserve(locks.clone(), Count::default(), ms(1));
    let refused = call().await.unwrap_err();
    refused.to_string().contains("`lock_runtime::shield`") && shield(call()).await.is_ok()
}

#[tokio::test(start_paused = true)]
async fn compensation_that_would_be_dropped_is_refused_in_every_kind_of_body() {
    #[distributed_lock(key = "order", on_conflict = "queue")]
    async fn job(#[state] state: &(LockManager, Count)) -> Result<(), LockError> {
        assert!(needs_shield(&state.0).await);
        state.1.add();
        Ok(())
    }
    let locks = LockManager::in_memory();
    assert!(locks.lock("order").run(needs_shield(&locks)).await.unwrap());
    assert!(locks.election("order").lead(|_| needs_shield(&locks)).await.unwrap());

    let state = (locks.clone(), Count::default());
    let tick = async |_| {
        assert!(needs_shield(&locks).await);
        state.1.add();
        Ok::<(), LockError>(())
    };
    poll_until(locks.schedule("sweep").every(MINUTE, tick), sleep(MINUTE * 3)).await;
    let ticks = state.1.get();
    locks.queue().enqueue(job(&state)).await.unwrap();
    poll_until(locks.worker().state(state.clone()).run(), sleep(MINUTE)).await;
    assert!(ticks > 0 && state.1.get() == ticks + 1);
}

#[tokio::test(start_paused = true)]
async fn shielded_compensation_runs_without_warning() {
    let traces = Traces::default();
    let _subscriber = set_default(traces.clone());
    let (locks, undone) = (LockManager::in_memory(), Count::default());
    for key in ["order", "stock"] {
        let body = async { shield(reserve(locks.clone(), undone.clone(), MINUTE)).await };
        locks
            .lock(key)
            .max_hold(ms(1_000))
            .ttl(ms(1_000))
            .run(body)
            .await
            .unwrap_err();
        sleep(MINUTE).await;
    }
    assert_eq!(undone.get(), 2);
    assert_warnings(&traces, "compensation", 0, "");
}

#[tokio::test(start_paused = true)]
async fn wait_for_lower_lock_is_no_long_body() {
    #[distributed_lock(key = "order", manager = locks)]
    #[distributed_lock(key = "stock", on_conflict = "retry", wait = "1h", ttl = "1h", manager = locks)]
    async fn hang(locks: LockManager) -> Result<(), LockError> {
        pending().await
    }
    let traces = Traces::default();
    let _subscriber = set_default(traces.clone());
    let locks = LockManager::in_memory();
    let guard = locks.lock("stock").acquire().await.unwrap();
    spawn(hang(locks.clone()));
    sleep(MINUTE * 10).await;
    drop(guard);
    for (time, bodies) in [(MINUTE * 4, 0), (MINUTE * 2, 1)] {
        sleep(time).await;
        assert_warnings(&traces, "lock_runtime::long_wait", 1, "hang");
        assert_warnings(&traces, "lock_runtime::long_body", bodies, "hang");
    }
}

#[tokio::test(start_paused = true)]
async fn waits_for_several_attributes_add_up_to_long_wait() {
    #[distributed_lock(key = "order", on_conflict = "retry", manager = locks)]
    #[distributed_lock(key = "stock", on_conflict = "retry", manager = locks)]
    async fn ship(locks: &LockManager) -> Result<(), LockError> {
        Ok(())
    }
    let traces = Traces::default();
    let _subscriber = set_default(traces.clone());
    let locks = LockManager::in_memory();
    let hold = |key, time| locks.lock(key).run(sleep(ms(time)));
    tokio::try_join!(hold("order", 32_000), hold("stock", 64_000), ship(&locks)).unwrap();
    assert_warnings(&traces, "lock_runtime::long_wait", 1, "ship");
}
