//! A lock that an outage has left on the server refuses no later call of its own manager.

use std::future::pending;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use lock_runtime::{LockError, LockManager};
use lock_tests::common::{LONG, ms};
use lock_tests::{Backend, Proxy, TIMEOUT, eventually, on_each_server};
use tokio::time::sleep;

use crate::support::behind_proxy;

/// The retries of a release have slowed down after this long. The next one is due later than the
/// calls here wait.
const SLOWED_DOWN: Duration = ms(1_650);
/// How long a release is retried at short intervals first, unless its acquire has failed.
const FIRST_RETRIES: Duration = ms(750);

fn begin_outage(proxy: &Proxy) {
    proxy.refuse(true);
    proxy.cut();
}

async fn end_outage_and_acquire(proxy: &Proxy, manager: &LockManager, wait: Duration) {
    proxy.refuse(false);
    eventually("a call gets the lock", TIMEOUT, async || {
        let result = manager.lock("job").wait(wait).acquire().await;
        // A busy machine can delay the login.
        let is_refused = |error: &LockError| error.is_conflict() || error.to_string().contains("earlier release");
        assert!(!result.as_ref().is_err_and(is_refused), "{result:?}");
        result.is_ok()
    })
    .await;
}

#[on_each_server]
#[tokio::test]
async fn lost_grant_refuses_no_call(backend: Backend) {
    for wait in [ms(1), ms(300)] {
        let (server, proxy, manager) = behind_proxy(backend).await;
        proxy.swallow_replies(true);
        let outage = async {
            eventually("the grant", TIMEOUT, async || server.is_held("lock:job")).await;
            begin_outage(&proxy);
            proxy.swallow_replies(false);
            sleep(SLOWED_DOWN).await;
        };
        let (lost, ()) = tokio::join!(manager.lock("job").ttl(LONG).wait(ms(1)).acquire(), outage);
        assert!(lost.unwrap_err().is_unavailable());
        end_outage_and_acquire(&proxy, &manager, wait).await;
    }
}

/// Its lock is kept for longer than the first retries take.
#[on_each_server]
#[tokio::test]
async fn dropped_body_refuses_no_call(backend: Backend) {
    let (_server, proxy, manager) = behind_proxy(backend).await;
    let (end, has_ended) = tokio::sync::oneshot::channel();
    let call = manager.lock("job").ttl(LONG).run(async {
        sleep(ms(1_500)).await;
        begin_outage(&proxy);
        end.send(()).unwrap();
        pending::<()>().await;
    });
    tokio::select! {
        result = call => panic!("{result:?}"),
        _ = has_ended => {}
    }
    sleep(FIRST_RETRIES + SLOWED_DOWN + ms(1_000)).await;
    end_outage_and_acquire(&proxy, &manager, ms(1)).await;
}

#[on_each_server]
#[tokio::test]
async fn failed_release_is_remembered_beside_many_others(backend: Backend) {
    let (_server, proxy, manager) = behind_proxy(backend).await;
    let acquire = async |key: String| manager.lock(key).ttl(LONG).acquire().await.unwrap();
    let guard = acquire("job".to_owned()).await;
    let others = join_all((0..50).map(|number| acquire(format!("other:{number}")))).await;
    begin_outage(&proxy);
    guard.release().await.unwrap_err();
    drop(others);
    sleep(SLOWED_DOWN).await;
    end_outage_and_acquire(&proxy, &manager, ms(1)).await;
}

/// The cancelled acquire and its release follow each other on the background thread, so a call can
/// come between them.
#[on_each_server]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancelled_acquire_of_last_permit_refuses_no_call(backend: Backend) {
    let server = backend.start();
    let connect = async || LockManager::connect(&server.url()).await.unwrap();
    let (manager, other) = (connect().await, connect().await);
    let _oldest = other.lock("job").permits(2).acquire().await.unwrap();
    let request = || manager.lock("job").permits(2);
    for round in 0..1_500 {
        drop(request().acquire().now_or_never());
        let guard = request().try_acquire().await.unwrap();
        guard
            .unwrap_or_else(|| panic!("round {round}"))
            .release()
            .await
            .unwrap();
    }
}

#[on_each_server]
#[tokio::test]
async fn acquire_that_is_cancelled_after_request_refuses_no_call(backend: Backend) {
    let (server, proxy, manager) = behind_proxy(backend).await;
    manager.lock("connects").run(async {}).await.unwrap();
    proxy.set_rtt(ms(400));
    let mut cancelled = Box::pin(manager.lock("job").ttl(LONG).acquire());
    let mut call = Box::pin(manager.lock("job").try_acquire());
    assert!(futures_util::poll!(cancelled.as_mut()).is_pending());
    eventually("the grant", TIMEOUT, async || server.is_held("lock:job")).await;
    assert!(futures_util::poll!(call.as_mut()).is_pending());
    // On PostgreSQL, the request may also wait for the first reply, and share a statement with the release.
    drop(cancelled);
    assert!(call.await.unwrap().is_some());
}
