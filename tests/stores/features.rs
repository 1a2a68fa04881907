//! What works on a store, and what is unsupported.

use std::time::Duration;

use lock_runtime::{LockError, LockManager, LostReason, distributed_lock};
use lock_tests::{eventually, poll_until, until_renewed, within};
use tokio::sync::oneshot;

use crate::test_store::{Fault, FullStore, Method, TestStore, manager, ms};

const LONG: Duration = Duration::from_secs(600);

#[distributed_lock(key = "a", once = "1h", manager = locks)]
async fn pay(locks: &LockManager) -> Result<u32, LockError> {
    Ok(1)
}

#[distributed_lock(key = "a", on_conflict = "queue", manager = locks())]
async fn enqueue() -> Result<(), LockError> {
    Ok(())
}

fn locks() -> LockManager {
    LockManager::current().unwrap()
}

#[tokio::test]
async fn unsupported_features_fail_before_any_request() {
    let store = TestStore::default();
    let locks = manager(&store).await;
    let _default = locks.set_default();
    let errors = [
        locks.lock("a").shared().acquire().await.unwrap_err(),
        locks.lock("a").permits(2).acquire().await.unwrap_err(),
        locks.lock_all(["a", "b"]).acquire().await.unwrap_err(),
        locks
            .schedule("a")
            .every(LONG, async |_| Ok::<_, LockError>(()))
            .await
            .unwrap_err(),
        pay(&locks).await.unwrap_err(),
        enqueue().await.unwrap_err(),
        locks.inspect("a").await.unwrap_err(),
        locks.force_release("a").await.unwrap_err(),
        locks.holders("").next().await.unwrap().unwrap_err(),
    ];
    for error in errors {
        assert!(matches!(error, LockError::Unsupported { .. }), "{error}");
    }
    assert_eq!(store.state().requests, []);
}

#[tokio::test]
async fn min_replicas_is_invalid_for_store() {
    let builder = LockManager::builder().store(TestStore::default()).min_replicas(1);
    let error = builder.connect().await.unwrap_err();
    let is_expected = matches!(&error, LockError::InvalidOption { option, .. } if *option == "min_replicas");
    assert!(is_expected, "{error}");
}

#[tokio::test]
async fn lease_is_renewed_until_its_lock_is_deleted() {
    let store = TestStore::default();
    let guard = manager(&store).await.lock("a").ttl(ms(3_000)).acquire().await.unwrap();
    until_renewed(guard.lease()).await;
    store.delete("a");
    assert_eq!(guard.lease().lost().await, LostReason::Missing);
}

#[tokio::test]
async fn hold_at_least_keeps_lock_after_release() {
    let store = TestStore::default();
    let locks = manager(&store).await;
    let request = locks.lock("a").ttl(LONG).hold_at_least(LONG / 2);
    request.acquire().await.unwrap().release().await.unwrap();
    assert!(locks.lock("a").try_acquire().await.unwrap().is_none());
    assert!((LONG / 4..=LONG / 2).contains(&store.remaining("a").unwrap()));
}

#[tokio::test]
async fn inspect_and_force_release_work_if_store_supports_inspect() {
    let store = FullStore::default();
    let (locks, operator) = (manager(&store).await, manager(&store).await);
    let guard = locks.lock("a").name("ship").ttl(ms(3_000)).acquire().await.unwrap();
    let holder = operator.inspect("a").await.unwrap().unwrap();
    assert_eq!((holder.owner(), holder.function()), ("web-1", "ship"));
    assert!(operator.force_release("a").await.unwrap());
    assert_eq!(guard.lease().lost().await, LostReason::Missing);
    assert!(!operator.force_release("a").await.unwrap());
}

#[tokio::test]
async fn inspect_is_retried_after_transient_error() {
    let store = FullStore::default();
    let locks = manager(&store).await;
    store.0.inject(Method::Inspect, Fault::Fails, 1);
    assert!(locks.inspect("a").await.unwrap().is_none());
}

#[tokio::test]
async fn multi_key_call_gets_all_keys_or_none() {
    let store = FullStore(TestStore::with_rtt(ms(10)));
    let (locks, other) = (manager(&store).await, manager(&store).await);
    let single = other.lock("b").acquire().await.unwrap();
    assert!(locks.lock_all(["a", "b"]).try_acquire().await.unwrap().is_none());
    assert_eq!(store.0.remaining("a"), None);

    let (earlier, before) = (single.fence(), store.0.count(Method::Acquire));
    let both = tokio::spawn(locks.lock_all(["a", "b"]).wait(LONG).acquire());
    eventually("the call waits", LONG, async || {
        store.0.count(Method::Acquire) > before + 4
    })
    .await;
    single.release().await.unwrap();
    let both = both.await.unwrap().unwrap();
    let fence = both.fence();
    both.release().await.unwrap();
    assert!(earlier < fence && fence < other.lock("a").acquire().await.unwrap().fence());
    store.0.assert_no_acquire_after_release();
}

#[tokio::test]
async fn standby_leads_after_leader_resigns() {
    let store = TestStore::default();
    let first = manager(&store).await.election("leader").campaign().unwrap();
    assert!(first.changed().await);
    let second = manager(&store).await.election("leader").campaign().unwrap();
    eventually("the standby polls", LONG, async || store.count(Method::Acquire) > 3).await;
    assert!(!second.is_leader());
    first.resign().await;
    assert!(within(ms(1_500), "the takeover", second.changed()).await);
}

#[tokio::test]
async fn leader_reenters_its_lock_and_leads_again_after_loss() {
    let store = TestStore::default();
    let locks = manager(&store).await;
    let mut fences = Vec::new();
    let leads = locks.election("a").ttl(ms(3_000)).lead(|lease| {
        fences.push(lease.fence());
        let (locks, store, is_first_term) = (locks.clone(), store.clone(), fences.len() == 1);
        async move {
            let nested = locks.lock("a").reentrant().acquire().await.unwrap();
            assert_eq!(nested.fence(), lease.fence());
            if is_first_term {
                store.delete("a");
                std::future::pending::<()>().await;
            }
        }
    });
    leads.await.unwrap();
    assert!(matches!(fences[..], [first, second] if first < second), "{fences:?}");
    assert_eq!((store.count(Method::Acquire), store.remaining("a")), (2, None));
}

#[tokio::test]
async fn shielded_body_keeps_lock_after_caller_is_dropped() {
    let store = TestStore::with_rtt(ms(40));
    let request = manager(&store).await.lock("a").ttl(LONG);
    let ((started, has_started), (finish, may_finish)) = (oneshot::channel(), oneshot::channel());
    let call = lock_runtime::shield(request.run(async move {
        started.send(()).unwrap();
        may_finish.await.unwrap();
    }));
    poll_until(call, async { has_started.await.unwrap() }).await;
    assert!(manager(&store).await.lock("a").try_acquire().await.unwrap().is_none());
    finish.send(()).expect("the body is still running");
    eventually("the release", ms(5_000), async || store.remaining("a").is_none()).await;
}
