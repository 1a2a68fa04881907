//! Leases that expire in real time: the holder is stopped on time, and a waiter takes over.

use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use lock_runtime::{LockError, LockGuard, LockManager, LockRequest, LostReason, current, distributed_lock};
use lock_tests::common::{BELOW_DEFAULT_WAIT, LONG, ms, soon};
use lock_tests::{
    Backend, Proxy, SOON, Server, TIMEOUT, each_backend, on_each_server, spawn, until_waited_for, within,
};
use tokio::task::JoinHandle;

use crate::support::{CountOnDrop, connected};

/// The ttl of the annotated functions in this file.
const TTL: Duration = Duration::from_secs(2);
/// A ttl whose drift allowance (82 ms) is large enough to cover the delays of a busy machine.
const SLOW_TTL: Duration = Duration::from_secs(8);

/// How a call ended.
#[derive(Debug, PartialEq, Eq)]
enum End {
    Finished,
    Compensated(LostReason),
}

/// Pauses the server, and then runs for twice the ttl.
async fn longer_than_the_ttl(server: &dyn Server) {
    server.pause();
    let start = Instant::now();
    while start.elapsed() < TTL * 2 {
        tokio::time::sleep(ms(10)).await;
    }
}

#[distributed_lock(key = "job", ttl = "2s", manager = locks)]
async fn aborted(locks: &LockManager, server: &dyn Server, drops: &AtomicUsize) -> Result<End, LockError> {
    let _dropped = CountOnDrop(drops);
    longer_than_the_ttl(server).await;
    Ok(End::Finished)
}

#[distributed_lock(key = "job", ttl = "2s", manager = locks, on_lost = "continue")]
async fn continued(locks: &LockManager, server: &dyn Server) -> Result<(End, bool), LockError> {
    longer_than_the_ttl(server).await;
    let held = current().expect("inside a body").is_held();
    Ok((End::Finished, held))
}

#[distributed_lock(key = "job", ttl = "2s", manager = locks, compensate = undo(drops, &reason))]
async fn compensated(locks: &LockManager, server: &dyn Server, drops: &AtomicUsize) -> Result<End, LockError> {
    let _dropped = CountOnDrop(drops);
    longer_than_the_ttl(server).await;
    Ok(End::Finished)
}

/// Runs after the body was dropped, and without the lock.
async fn undo(drops: &AtomicUsize, reason: &LostReason) -> Result<End, LockError> {
    assert_eq!(drops.load(Ordering::SeqCst), 1, "the body is not dropped");
    assert!(current().is_none(), "a compensation has no lock");
    Ok(End::Compensated(*reason))
}

#[on_each_server]
#[tokio::test]
async fn annotated_body_is_cancelled_while_server_hangs(backend: Backend) {
    let (server, manager) = connected(backend).await;
    let drops = AtomicUsize::new(0);
    let call = aborted(&manager, &*server, &drops);
    let error = within(TTL + SOON, "the call", call).await.unwrap_err();
    assert_eq!(error.lost_reason(), Some(LostReason::Expired));
    assert_eq!(drops.load(Ordering::SeqCst), 1);
}

#[on_each_server]
#[tokio::test]
async fn compensation_runs_while_server_hangs(backend: Backend) {
    let (server, manager) = connected(backend).await;
    let drops = AtomicUsize::new(0);
    let call = compensated(&manager, &*server, &drops);
    let end = within(TTL + SOON, "the call", call).await.unwrap();
    assert_eq!(end, End::Compensated(LostReason::Expired));
}

#[on_each_server]
#[tokio::test]
async fn on_lost_continue_lets_body_finish_while_server_hangs(backend: Backend) {
    let (server, manager) = connected(backend).await;
    let call = continued(&manager, &*server);
    let (end, held) = within(TTL * 2 + SOON, "the call", call).await.unwrap();
    assert_eq!(end, End::Finished);
    assert!(!held, "its ttl is over");
}

#[on_each_server]
#[tokio::test]
async fn busy_body_is_not_polled_after_ttl_while_server_hangs(backend: Backend) {
    let (server, manager) = connected(backend).await;
    let last_poll = Mutex::new(Instant::now());
    let paused = Mutex::new(Instant::now());
    let run = manager.lock("job").ttl(TTL).run(async {
        server.pause();
        *paused.lock().unwrap() = Instant::now();
        loop {
            *last_poll.lock().unwrap() = Instant::now();
            tokio::task::yield_now().await;
        }
    });
    // A body that is always ready must not hide the loss.
    let lost: Result<(), LockError> = within(TTL + SOON, "the call", run).await;
    assert!(lost.unwrap_err().is_lost());
    let polled_for = *last_poll.lock().unwrap() - *paused.lock().unwrap();
    assert!(polled_for <= TTL, "polled after {polled_for:?}");
}

#[tokio::test]
async fn expired_permit_does_not_affect_other_permits() {
    each_backend(async |fixture| {
        let (one, two) = (fixture.manager(), fixture.another_manager());
        let renewed = one.lock("job").permits(2).ttl(ms(3_000)).acquire().await.unwrap();
        let began = Instant::now();
        let request = one.lock("job").permits(2).ttl(ms(3_000)).never_renew();
        let dies = request.acquire().await.unwrap();
        assert!(two.lock("job").permits(2).try_acquire().await.unwrap().is_none());
        let next = soon(
            "a permit",
            two.lock("job").permits(2).wait(BELOW_DEFAULT_WAIT).acquire(),
        )
        .await
        .unwrap();
        assert!(began.elapsed() >= ms(2_950), "after {:?}", began.elapsed());
        assert_eq!(soon("a loss", dies.lease().lost()).await, LostReason::Expired);
        tokio::time::sleep(ms(600)).await;
        assert!(renewed.lease().is_held() && next.lease().is_held());
        assert!(two.lock("job").permits(2).try_acquire().await.unwrap().is_none());
        drop(dies);
    })
    .await;
}

/// Acquires the lock and injects `fault`. Asserts that the lease expires no earlier than half of
/// its ttl, and is not held after the full ttl.
async fn assert_expires_on_time(backend: Backend, fault: impl FnOnce(&mut dyn Server)) {
    let (mut server, manager) = connected(backend).await;
    let guard = manager.lock("job").ttl(SLOW_TTL).acquire().await.unwrap();
    let acquired = Instant::now();
    fault(&mut *server);
    let lease = guard.lease().clone();
    let check = spawn(async move {
        tokio::time::sleep_until((acquired + SLOW_TTL).into()).await;
        assert!(!lease.is_held(), "still held after its ttl");
    });
    let reason = within(SLOW_TTL + TIMEOUT, "the loss", guard.lease().lost()).await;
    check.await.unwrap();
    let after = acquired.elapsed();
    assert_eq!(reason, LostReason::Expired);
    assert!(after >= SLOW_TTL / 2, "lost after only {after:?}");
}

/// Records the time of its drop.
struct RecordDropTime<'a>(&'a Mutex<Option<Instant>>);

impl Drop for RecordDropTime<'_> {
    fn drop(&mut self) {
        *self.0.lock().unwrap() = Some(Instant::now());
    }
}

#[on_each_server]
#[tokio::test]
async fn lease_expires_on_time_when_server_hangs(backend: Backend) {
    assert_expires_on_time(backend, |server| server.pause()).await;
}

#[on_each_server]
#[tokio::test]
async fn lease_expires_on_time_when_server_is_killed(backend: Backend) {
    assert_expires_on_time(backend, |server| server.kill()).await;
}

#[on_each_server]
#[tokio::test]
async fn body_is_dropped_on_time_when_server_hangs(backend: Backend) {
    let (server, manager) = connected(backend).await;
    let (acquired, dropped) = (Mutex::new(None), Mutex::new(None));
    let run = manager.lock("job").ttl(SLOW_TTL).run(async {
        let _body = RecordDropTime(&dropped);
        *acquired.lock().unwrap() = Some(Instant::now());
        server.pause();
        std::future::pending::<()>().await;
    });
    let error = within(SLOW_TTL + SOON, "the call", run).await.unwrap_err();
    assert!(matches!(error, LockError::Lost { .. }), "{error:?}");
    assert_eq!(error.lost_reason(), Some(LostReason::Expired));
    let held = dropped.lock().unwrap().unwrap() - acquired.lock().unwrap().unwrap();
    assert!(
        held <= SLOW_TTL,
        "the body was dropped after {held:?}, ttl {SLOW_TTL:?}"
    );
}

#[on_each_server]
#[tokio::test]
async fn release_after_expiry_does_not_affect_next_holder(backend: Backend) {
    let (server, manager) = connected(backend).await;
    let guard = manager.lock("job").ttl(Duration::from_secs(2)).acquire().await.unwrap();
    server.pause();
    guard.lease().lost().await;
    server.resume();
    let another = LockManager::connect(&server.url()).await.unwrap();
    let next = within(TIMEOUT, "the next holder", another.lock("job").wait(TIMEOUT).acquire())
        .await
        .unwrap();
    let first = guard.fence();
    let error = guard.release().await.unwrap_err();
    assert!(error.is_lost(), "{error:?}");
    assert!(server.is_held("lock:job"));
    next.lease().ensure_held().unwrap();
    assert!(next.fence() > first);
}

#[on_each_server]
#[tokio::test]
async fn unrenewed_lease_sends_no_requests(backend: Backend) {
    let server = backend.start();
    let proxy = Proxy::to(&*server);
    let manager = LockManager::connect(&proxy.url()).await.unwrap();
    let request = manager.lock("job").ttl(Duration::from_secs(2)).never_renew();
    let guard = request.acquire().await.unwrap();
    let before = proxy.requests_with("lock:job");
    guard.lease().lost().await;
    assert_eq!(proxy.requests_with("lock:job"), before);
}

/// Starts a waiter that polls so rarely that only the expiry of a lease can wake it in time.
fn rarely_polling(request: LockRequest) -> JoinHandle<Result<LockGuard, LockError>> {
    spawn(request.wait(LONG).backoff(LONG, LONG).acquire())
}

#[tokio::test]
async fn waiter_is_woken_by_expiry_and_not_earlier() {
    each_backend(async |fixture| {
        let request = fixture.another_manager().lock("job").ttl(TTL).never_renew();
        let holder = request.acquire().await.unwrap();
        let waiter = rarely_polling(fixture.manager().lock("job"));
        let _next = soon("the waiter is woken", waiter).await.unwrap().unwrap();
        assert!(!holder.lease().is_held());
    })
    .await;
}

#[on_each_server]
#[tokio::test]
async fn waiter_is_woken_by_expiry_of_foreign_lock(backend: Backend) {
    let ((server, locks), before) = (connected(backend).await, Instant::now());
    server.add_foreign_holder("lock:job", ms(2_000));
    let waiter = rarely_polling(locks.lock("job"));
    let _next = soon("the waiter is woken", waiter).await.unwrap().unwrap();
    assert!(before.elapsed() >= ms(2_000), "after {:?}", before.elapsed());
}

#[tokio::test]
async fn waiter_is_woken_when_first_permit_expires() {
    each_backend(async |fixture| {
        let permit = || fixture.manager().lock("job").permits(2);
        let _renewed = permit().acquire().await.unwrap();
        let _expiring = permit().ttl(TTL).never_renew().acquire().await.unwrap();
        let waiter = rarely_polling(fixture.another_manager().lock("job").permits(2));
        drop(soon("the waiter is woken", waiter).await.unwrap().unwrap());
    })
    .await;
}

#[tokio::test]
async fn writer_is_woken_by_expiry_after_longer_reader_releases() {
    each_backend(async |fixture| {
        let reader = || fixture.manager().lock("job").shared();
        let _expiring = reader().ttl(ms(3_000)).never_renew().acquire().await.unwrap();
        let longer = reader().acquire().await.unwrap();
        let writer = rarely_polling(fixture.another_manager().lock("job"));
        until_waited_for(fixture.manager(), "job").await;
        longer.release().await.unwrap();
        drop(soon("the writer is woken", writer).await.unwrap().unwrap());
    })
    .await;
}

#[on_each_server]
#[tokio::test]
async fn waiter_without_hand_off_gets_no_grant_until_it_asks(backend: Backend) {
    let (server, other) = connected(backend).await;
    let manager = LockManager::builder()
        .url(server.url())
        .hand_off(false)
        .connect()
        .await
        .unwrap();
    let holder = other.lock("job").acquire().await.unwrap();
    let body = async { lock_runtime::current().unwrap().remaining() };
    let mut call = Box::pin(manager.lock("job").ttl(LONG).wait(TIMEOUT).run(body));
    lock_tests::poll_until(&mut call, lock_tests::until_waited_for(&other, "job")).await;
    let is_listening = lock_tests::eventually("the waiter listens", TIMEOUT, async || server.subscriptions() == 1);
    lock_tests::poll_until(&mut call, is_listening).await;
    // The waiter asks again once it listens. This call goes behind that request, which could
    // otherwise arrive after the release.
    manager.lock("behind").run(async {}).await.unwrap();
    holder.release().await.unwrap();
    assert!(other.inspect("job").await.unwrap().is_none());
    assert!(call.await.unwrap() > LONG / 2);
}
