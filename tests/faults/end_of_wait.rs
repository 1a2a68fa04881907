//! `on_timeout` acts only on a refusal from the end of the wait.

use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use lock_runtime::{LockError, LockGuard, LockManager, current, distributed_lock};
use lock_tests::common::{LONG, ms};
use lock_tests::{Fixture, Proxy, RedisServer, TIMEOUT, eventually};
use tokio::time::{Instant, sleep};

/// Long enough for the polls of a waiter to have slowed down.
const SLOW_WAIT: Duration = ms(2_000);

/// Returns true if the body has the lock.
#[distributed_lock(key = key, on_conflict = "retry", wait = SLOW_WAIT, on_timeout = "run", manager = locks)]
async fn runs(locks: &LockManager, key: &str) -> Result<bool, LockError> {
    Ok(current().is_some_and(|lease| lease.fence_of(key).is_some()))
}

#[distributed_lock(key = key, on_conflict = "retry", wait = SLOW_WAIT, on_timeout = "skip", manager = locks)]
async fn skips(locks: &LockManager, key: &str) -> Result<Option<()>, LockError> {
    Ok(Some(()))
}

/// Holds a key for each of 20 calls, and returns their outcomes. `before_end` gets the guards 200 ms
/// before their wait ends.
async fn outcomes_at_end_of_wait<T>(
    holder: &LockManager,
    call: impl AsyncFn(&str) -> T,
    before_end: impl AsyncFnOnce(Vec<LockGuard>),
) -> Option<Vec<T>> {
    let keys: Vec<_> = (0..20).map(|number| format!("prices:{number}")).collect();
    let guards = try_join_all(keys.iter().map(|key| holder.lock(key).wait(LONG).acquire())).await;
    let began = Instant::now();
    let change = async {
        sleep(SLOW_WAIT - ms(200)).await;
        before_end(guards.unwrap()).await;
        began.elapsed() < SLOW_WAIT - ms(100)
    };
    let (outcomes, is_in_time) = tokio::join!(join_all(keys.iter().map(|key| call(key))), change);
    is_in_time.then_some(outcomes)
}

#[tokio::test]
async fn body_runs_under_lock_whose_release_was_not_announced() {
    let fixture = Fixture::pgbouncer().await;
    let call = async |key: &str| runs(fixture.manager(), key).await.unwrap();
    let release = async |guards: Vec<LockGuard>| {
        try_join_all(guards.into_iter().map(LockGuard::release)).await.unwrap();
    };
    eventually("the machine is quick enough", TIMEOUT, async || {
        let outcomes = outcomes_at_end_of_wait(fixture.another_manager(), call, release).await;
        outcomes.inspect(|locked| assert_eq!(*locked, [true; 20])).is_some()
    })
    .await;
}

#[tokio::test]
async fn call_is_not_skipped_for_old_refusal_of_silent_server() {
    let server = RedisServer::start();
    let holder = LockManager::connect(&server.url()).await.unwrap();
    eventually("the machine is quick enough", TIMEOUT, async || {
        let proxy = Proxy::to(&server);
        let locks = LockManager::connect(&proxy.url()).await.unwrap();
        let call = async |key: &str| skips(&locks, key).await.is_err_and(|error| error.is_unavailable());
        let outcomes = outcomes_at_end_of_wait(&holder, call, async |_| proxy.freeze()).await;
        outcomes.inspect(|failed| assert_eq!(*failed, [true; 20])).is_some()
    })
    .await;
}
