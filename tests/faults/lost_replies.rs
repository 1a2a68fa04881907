//! The server applies a request, but its reply is lost. No lock leaks, and no unconfirmed request
//! counts as a success.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use lock_runtime::LockManager;
use lock_tests::common::{LONG, ms};
use lock_tests::{
    Backend, RedisServer, SOON, Server, TIMEOUT, eventually, on_each_server, spawn, until_renewed, within,
};

use crate::support::{CALL_TIMEOUT, Policy, behind_proxy, full, through_proxy};

async fn is_free_soon(server: &dyn Server, key: &str) {
    let key = full(key);
    eventually(&format!("{key} is gone"), SOON, async || !server.is_held(&key)).await;
}

/// Drops the reply to an acquire. Either the body runs once or the call fails as unavailable; in
/// both cases the lock is free long before its ttl.
async fn lose_acquire_reply(backend: Backend, policy: Policy) {
    let (server, proxy, manager) = behind_proxy(backend).await;
    proxy.lose_reply_to(&full(policy.key()));
    let runs = AtomicUsize::new(0);
    let result = within(policy.time_limit(), "the call", policy.call(&manager, &runs)).await;
    proxy.assert_lost_replies(1).await;
    match result {
        Ok(()) => assert_eq!(runs.load(Ordering::SeqCst), 1),
        Err(error) => {
            assert!(error.is_unavailable(), "{error:?}");
            assert_eq!(runs.load(Ordering::SeqCst), 0);
        }
    }
    is_free_soon(&*server, policy.key()).await;
}

#[on_each_server]
#[tokio::test]
async fn lost_acquire_reply_leaves_no_lock_under_any_policy(backend: Backend) {
    for policy in Policy::ALL {
        lose_acquire_reply(backend, policy).await;
    }
}

#[tokio::test]
async fn lost_acquire_reply_after_script_flush_leaves_no_lock() {
    let server = RedisServer::start();
    let (proxy, manager) = through_proxy(&server).await;
    server.cli(&["SCRIPT", "FLUSH"]);
    proxy.lose_reply_to("lock:job");
    if let Err(error) = within(CALL_TIMEOUT, "the call", manager.lock("job").ttl(LONG).run(async {})).await {
        assert!(error.is_unavailable(), "{error:?}");
    }
    proxy.assert_lost_replies(1).await;
    is_free_soon(&server, "job").await;
}

#[on_each_server]
#[tokio::test]
async fn guard_returned_after_lost_reply_holds_lock(backend: Backend) {
    let (server, proxy, manager) = behind_proxy(backend).await;
    proxy.lose_reply_to("lock:job");
    match within(CALL_TIMEOUT, "acquire", manager.lock("job").ttl(LONG).try_acquire()).await {
        Ok(guard) => {
            let guard = guard.expect("there is no other holder");
            assert!(server.holder("lock:job").expect("the lock is held").contains(" ours\t"));
            assert!(guard.lease().is_held());
            guard.release().await.unwrap();
        }
        Err(error) => assert!(error.is_unavailable(), "{error:?}"),
    }
    proxy.assert_lost_replies(1).await;
    is_free_soon(&*server, "job").await;
}

#[on_each_server]
#[tokio::test]
async fn lost_acquire_reply_preserves_exclusion(backend: Backend) {
    let (server, proxy, manager) = behind_proxy(backend).await;
    let direct = LockManager::connect(&server.url()).await.unwrap();
    proxy.lose_reply_to("lock:job");
    let inside = AtomicUsize::new(0);
    let body = async || {
        assert_eq!(inside.fetch_add(1, Ordering::SeqCst), 0, "two bodies at a time");
        tokio::time::sleep(ms(50)).await;
        inside.fetch_sub(1, Ordering::SeqCst);
    };
    let (first, second) = tokio::join!(
        manager.lock("job").wait(TIMEOUT).run(body()),
        direct.lock("job").wait(TIMEOUT).run(body()),
    );
    second.unwrap();
    proxy.assert_lost_replies(1).await;
    if let Err(error) = first {
        assert!(error.is_unavailable(), "{error:?}");
    }
}

#[on_each_server]
#[tokio::test]
async fn acquire_without_any_reply_times_out_and_is_undone(backend: Backend) {
    let (server, proxy, manager) = behind_proxy(backend).await;
    proxy.swallow_replies(true);
    let acquire = manager.lock("job").ttl(LONG).try_acquire();
    let error = within(CALL_TIMEOUT, "acquire", acquire).await.unwrap_err();
    assert!(error.is_unavailable(), "{error:?}");
    proxy.swallow_replies(false);
    proxy.cut();
    eventually("the lock is free", TIMEOUT, async || !server.is_held("lock:job")).await;
}

#[on_each_server]
#[tokio::test]
async fn acquire_on_hung_server_is_undone_after_resume(backend: Backend) {
    let server = backend.start();
    let manager = LockManager::connect(&server.url()).await.unwrap();
    manager.lock("warm-up").run(async {}).await.unwrap();
    server.pause();
    let acquire = manager.lock("job").ttl(LONG).try_acquire();
    let error = within(CALL_TIMEOUT, "acquire", acquire).await.unwrap_err();
    assert!(error.is_unavailable(), "{error:?}");
    server.resume();
    // The server applies the pending acquire when it resumes, so the cleanup must follow it.
    let manager = LockManager::connect(&server.url()).await.unwrap();
    let guard = within(TIMEOUT, "the next holder", manager.lock("job").wait(TIMEOUT).acquire())
        .await
        .unwrap();
    guard.release().await.unwrap();
    eventually("the lock is free", TIMEOUT, async || !server.is_held("lock:job")).await;
}

#[on_each_server]
#[tokio::test]
async fn reply_arriving_after_ttl_grants_no_lease(backend: Backend) {
    let (_server, proxy, manager) = behind_proxy(backend).await;
    let ttl = ms(200);
    proxy.delay(ms(400));
    let acquire = manager.lock("job").ttl(ttl).try_acquire();
    let result = within(CALL_TIMEOUT, "acquire", acquire).await;
    let error = result.expect_err("the lease expires before the reply arrives");
    assert!(!error.is_conflict(), "{error:?}");
}

#[on_each_server]
#[tokio::test]
async fn renewal_continues_after_lost_reply(backend: Backend) {
    let (_server, proxy, manager) = behind_proxy(backend).await;
    let request = manager.lock("job").ttl(Duration::from_secs(15)).renew_every(ms(200));
    let guard = request.acquire().await.unwrap();
    proxy.lose_reply_to("lock:job");
    eventually("the reply to a renewal is lost", TIMEOUT, async || {
        proxy.lost_replies() == 1
    })
    .await;
    until_renewed(guard.lease()).await;
    assert!(guard.lease().is_held());
}

#[on_each_server]
#[tokio::test]
async fn unconfirmed_renewal_does_not_extend_deadline(backend: Backend) {
    let (server, proxy, manager) = behind_proxy(backend).await;
    let ttl = Duration::from_secs(30);
    let request = manager.lock("job").ttl(ttl).renew_every(ms(200));
    let guard = request.acquire().await.unwrap();
    proxy.swallow_replies(true);
    let mut last = guard.lease().remaining();
    eventually("a renewal's reply is lost", TIMEOUT, async || {
        let remaining = guard.lease().remaining();
        // A renewal that was confirmed before the first lost reply may still move the deadline.
        assert!(
            proxy.lost_replies() == 0 || remaining <= last,
            "an unconfirmed renewal moved the deadline"
        );
        last = remaining;
        proxy.lost_replies() > 0
            && server
                .remaining("lock:job")
                .is_some_and(|ttl| ttl > remaining + ms(100))
    })
    .await;
}

#[on_each_server]
#[tokio::test]
async fn lost_release_reply_leaves_lock_free(backend: Backend) {
    let (server, proxy, manager) = behind_proxy(backend).await;
    let guard = manager.lock("job").ttl(LONG).acquire().await.unwrap();
    proxy.lose_reply_to("lock:job");
    // The retried release finds no key because the first one deleted it. That is not a lost lease.
    if let Err(error) = within(CALL_TIMEOUT, "release", guard.release()).await {
        assert!(error.is_unavailable(), "{error:?}");
    }
    proxy.assert_lost_replies(1).await;
    is_free_soon(&*server, "job").await;
}

#[on_each_server]
#[tokio::test]
async fn lost_release_reply_keeps_body_result(backend: Backend) {
    let (_server, proxy, manager) = behind_proxy(backend).await;
    let run = manager.lock("job").run(async {
        proxy.lose_reply_to("lock:job");
        42
    });
    assert_eq!(within(CALL_TIMEOUT, "run", run).await.unwrap(), 42);
    eventually("its reply is lost", SOON, async || proxy.lost_replies() == 1).await;
}

#[on_each_server]
#[tokio::test]
async fn resent_release_does_not_affect_next_holder(backend: Backend) {
    let (server, proxy, manager) = behind_proxy(backend).await;
    let direct = LockManager::connect(&server.url()).await.unwrap();
    let guard = manager.lock("job").ttl(LONG).acquire().await.unwrap();
    let before = proxy.requests_with("lock:job");
    // The server applies the release, the proxy drops the reply, and the retry cannot connect yet.
    proxy.lose_reply_to("lock:job");
    proxy.refuse(true);
    let release = spawn(guard.release());
    eventually("the release is applied", TIMEOUT, async || proxy.lost_replies() == 1).await;
    let next = direct.lock("job").ttl(LONG).acquire().await.unwrap();
    proxy.refuse(false);
    eventually("the release is sent again", TIMEOUT, async || {
        proxy.requests_with("lock:job") >= before + 2
    })
    .await;
    let _ = within(TIMEOUT, "release", release).await.unwrap();
    assert!(server.is_held("lock:job"), "the next holder's lock is gone");
    next.release().await.unwrap();
}

#[on_each_server]
#[tokio::test]
async fn release_is_retried_after_network_recovers(backend: Backend) {
    let (server, proxy, manager) = behind_proxy(backend).await;
    let guard = manager.lock("job").ttl(LONG).acquire().await.unwrap();
    proxy.refuse(true);
    proxy.cut();
    drop(guard);
    eventually("two attempts failed", TIMEOUT, async || proxy.refused() >= 2).await;
    assert!(server.is_held("lock:job"));
    proxy.refuse(false);
    eventually("the lock is free", TIMEOUT, async || !server.is_held("lock:job")).await;
}

#[on_each_server]
#[tokio::test]
async fn acquire_cancelled_in_flight_is_undone(backend: Backend) {
    let (server, proxy, manager) = behind_proxy(backend).await;
    proxy.freeze();
    let acquire = manager.lock("job").ttl(LONG).acquire();
    tokio::select! {
        _ = acquire => panic!("nothing passes"),
        () = eventually("the request is sent", TIMEOUT, async || proxy.requests_with("lock:job") == 1) => {}
    }
    proxy.thaw();
    // The request must have been applied before it can be undone.
    eventually("the cleanup is sent", TIMEOUT, async || {
        proxy.requests_with("lock:job") >= 2
    })
    .await;
    is_free_soon(&*server, "job").await;
}
