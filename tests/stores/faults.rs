//! Stores that fail, hang, panic or lose replies, and calls that are cancelled.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use lock_runtime::store::{LockStore, Ownership, StoreError};
use lock_runtime::{Fence, LostReason};
use lock_tests::traces::Traces;
use lock_tests::{Stopwatch, TIMEOUT, eventually, poll_until, within};

use crate::test_store::{Fault, Method, TestStore, manager, ms};

const LONG: Duration = Duration::from_secs(600);
/// The longest that a call takes when the store does not reply.
const CALL_LIMIT: Duration = Duration::from_secs(5);

async fn until_free(store: &TestStore, key: &str) {
    eventually("the lock is free", TIMEOUT, async || store.remaining(key).is_none()).await;
}

#[tokio::test]
async fn broken_store_fails_calls_and_leases_of_its_manager_only() {
    let cases = [
        (Fault::Fails, "the connection was reset"),
        (Fault::Refuses, "permission denied"),
        (Fault::Hangs, "did not reply in time"),
        (Fault::Panics, "panicked: a bug in the store"),
        (Fault::Blocks(ms(6_000)), "did not reply in time"),
    ];
    let checks = cases.map(async |(fault, text)| {
        let store = TestStore::default();
        let (locks, healthy) = (manager(&store).await, manager(&TestStore::default()).await);
        let other = healthy.lock("held").ttl(ms(3_000)).acquire().await.unwrap();
        let guard = locks.lock("held").ttl(ms(2_000)).acquire().await.unwrap();
        store.break_down(fault);
        let (error, reason) = tokio::join!(
            within(CALL_LIMIT, "the call", locks.lock("new").try_acquire()),
            within(ms(2_200), "the loss", guard.lease().lost()),
        );
        let error = error.unwrap_err();
        assert!(
            error.is_unavailable() && error.to_string().contains(text),
            "{fault:?}: {error}"
        );
        assert_eq!(reason, LostReason::Expired);
        other.release().await.unwrap();

        store.recover();
        let guard = locks.lock("new").wait(ms(20_000)).acquire().await;
        guard.unwrap().release().await.unwrap();
        store.assert_no_acquire_after_release();
    });
    join_all(checks).await;
}

#[tokio::test]
async fn permanent_error_causes_neither_retry_nor_release() {
    let store = TestStore::default();
    store.break_down(Fault::Refuses);
    let locks = manager(&store).await;
    assert!(locks.lock("a").wait(LONG).acquire().await.unwrap_err().is_unavailable());
    locks.shutdown(Duration::ZERO).await;
    assert_eq!(store.state().requests.len(), 1);
}

#[tokio::test]
async fn call_with_lost_reply_does_not_conflict_with_itself() {
    let store = TestStore::with_rtt(ms(40));
    store.inject(Method::Acquire, Fault::FailsAfterApplying, 2);
    store.inject(Method::Release, Fault::Fails, 2);
    let guard = manager(&store).await.lock("a").ttl(LONG).try_acquire().await.unwrap();
    guard.expect("nobody else wants the lock").release().await.unwrap();
    assert_eq!(store.remaining("a"), None);
    store.assert_no_acquire_after_release();
}

#[tokio::test]
async fn failing_calls_in_outage_send_only_one_acquire() {
    let store = TestStore::with_rtt(ms(10));
    store.break_down(Fault::Fails);
    let locks = manager(&store).await;
    locks.lock("a").ttl(LONG).wait(ms(100)).acquire().await.unwrap_err();
    let calls = join_all((0..200).map(|_| locks.lock("a").ttl(LONG).try_acquire())).await;
    assert!(
        calls
            .iter()
            .all(|call| call.as_ref().is_err_and(|error| error.is_unavailable()))
    );
    // Ignore the circuit breaker's probes, which use other keys.
    let is_for_key = |(method, token): &&(_, String)| *method == Method::Acquire && !token.contains("\tprobe\t");
    assert_eq!(store.state().requests.iter().filter(is_for_key).count(), 1);
}

/// The circuit breaker stays closed, because the other keys work.
#[tokio::test]
async fn key_that_hangs_gets_no_further_acquire() {
    let store = TestStore::default();
    store.state().faulty_key = Some("stuck");
    store.break_down(Fault::Hangs);
    let locks = manager(&store).await;
    let call = || tokio::time::timeout(ms(200), locks.lock("stuck").ttl(LONG).try_acquire());
    let is_released = async || {
        drop(call().await);
        store.count(Method::Release) > 0
    };
    eventually("the first release", TIMEOUT, is_released).await;
    let is_for_key = |(method, token): &&(_, String)| *method == Method::Acquire && !token.contains("\tprobe\t");
    let acquires = || store.state().requests.iter().filter(is_for_key).count();
    let before = acquires();
    for _ in 0..5 {
        assert!(!matches!(call().await, Ok(Ok(_))));
    }
    assert_eq!(acquires(), before);
}

#[tokio::test]
async fn refused_release_of_failed_acquire_does_not_block_its_key() {
    let store = TestStore::default();
    store.inject(Method::Acquire, Fault::Fails, 1);
    store.inject(Method::Release, Fault::Refuses, usize::MAX);
    let locks = manager(&store).await;
    drop(locks.lock("a").ttl(LONG).wait(TIMEOUT).acquire().await.unwrap());
}

/// The second request races with the cleanup of the first. A store's refusal does not name the
/// holder, so the manager cannot recognize its own token.
#[tokio::test]
async fn cancelled_request_does_not_refuse_next_call() {
    let locks = manager(&TestStore::with_rtt(ms(1))).await;
    for round in 0..300 {
        let call = || locks.lock(format!("job:{round}")).try_acquire();
        drop(futures_util::FutureExt::now_or_never(call()));
        assert!(call().await.unwrap().is_some(), "round {round}");
    }
}

#[tokio::test]
async fn abandoned_grant_is_released_before_next_acquire() {
    for fault in [None, Some(Fault::HangsAfterApplying), Some(Fault::FailsAfterApplying)] {
        let store = TestStore::with_rtt(ms(200));
        fault
            .into_iter()
            .for_each(|fault| store.inject(Method::Acquire, fault, 1));
        let locks = manager(&store).await;
        let sent = eventually("the request is sent", TIMEOUT, async || {
            store.count(Method::Acquire) > 0
        });
        // On a busy machine, the call may finish first. Its guard is then dropped.
        tokio::select! {
            biased;
            () = sent => {}
            guard = locks.lock("a").ttl(LONG).acquire() => guard.unwrap().release().await.unwrap(),
        }
        let next = locks.lock("a").try_acquire().await.unwrap();
        next.expect("the first call has ended").release().await.unwrap();
        store.assert_no_acquire_after_release();
    }
}

#[tokio::test]
async fn acquire_arriving_after_its_release_is_released_again() {
    let store = TestStore::default();
    store.inject(Method::Acquire, Fault::ArrivesLate(ms(1_500)), 1);
    let locks = manager(&store).await;
    let guard = locks.lock("a").ttl(LONG).acquire().await.unwrap();
    guard.release().await.unwrap();
    // The late request uses up a fencing token. Acquire other keys until their tokens show that gap.
    let mut expected = 1;
    eventually("the late request has arrived", TIMEOUT, async || {
        expected += 1;
        let fence = store.try_acquire(&expected.to_string(), "probe", LONG).await.unwrap();
        fence.unwrap().get() > expected
    })
    .await;
    until_free(&store, "a").await;
}

#[tokio::test]
async fn failed_release_is_retried_and_not_reported_as_loss() {
    let store = TestStore::default();
    let locks = manager(&store).await;
    store.inject(Method::Release, Fault::FailsAfterApplying, 1);
    locks.lock("a").acquire().await.unwrap().release().await.unwrap();
    for fault in [Fault::Fails, Fault::Hangs, Fault::Panics] {
        let guard = locks.lock("a").ttl(LONG).acquire().await.unwrap();
        store.inject(Method::Release, fault, usize::MAX);
        assert!(guard.release().await.unwrap_err().is_unavailable());
        store.recover();
        eventually("the lock is free", TIMEOUT, async || store.remaining("a").is_none()).await;
    }
}

#[tokio::test]
async fn lease_deadline_counts_from_request_on_slow_store() {
    let store = TestStore::with_rtt(ms(1_200));
    let guard = manager(&store).await.lock("a").ttl(ms(12_000)).acquire().await.unwrap();
    assert!(guard.lease().remaining() <= ms(10_800));
    eventually("a renewal counts", TIMEOUT, async || store.count(Method::Renew) > 0).await;
    guard.release().await.unwrap();
}

#[tokio::test]
async fn hanging_keys_do_not_block_other_keys() {
    let store = TestStore::default();
    store.state().faulty_key = Some("stuck");
    store.break_down(Fault::Hangs);
    let locks = manager(&store).await;
    let one_key = join_all((0..1_000).map(|_| locks.lock("stuck").try_acquire()));
    let many_keys = join_all((0..300).map(|number| locks.lock(format!("stuck:{number}")).wait(LONG).acquire()));
    let other = async {
        eventually("the crowds have begun", TIMEOUT, async || {
            store.count(Method::Acquire) > 100
        })
        .await;
        let guard = within(ms(4_000), "another key", locks.lock("free").acquire()).await;
        drop(guard.unwrap());
    };
    poll_until(async { tokio::join!(one_key, many_keys) }, other).await;
}

#[tokio::test]
async fn unpolled_release_does_not_block_its_key() {
    let locks = manager(&TestStore::with_rtt(ms(40))).await;
    let mut release = std::pin::pin!(locks.lock("a").acquire().await.unwrap().release());
    drop(futures_util::poll!(&mut release));
    let next = within(ms(1_000), "the next call", locks.lock("a").try_acquire()).await;
    assert!(next.unwrap().is_some());
}

/// The grant arrives after the ttl, so the retries of its release must last longer than that.
#[tokio::test]
async fn slow_grant_is_released_when_it_arrives() {
    let store = TestStore::default();
    store.inject(Method::Acquire, Fault::IsSlow(ms(4_200)), 1);
    let locks = manager(&store).await;
    let sent = eventually("the request is sent", TIMEOUT, async || {
        store.count(Method::Acquire) > 0
    });
    poll_until(locks.lock("a").ttl(ms(2_000)).acquire(), sent).await;
    eventually("the release", TIMEOUT, async || {
        store.state().has_granted_and_deleted_all()
    })
    .await;
}

#[tokio::test]
async fn shutdown_releases_held_locks_and_late_grants() {
    let store = TestStore::with_rtt(ms(200));
    let locks = manager(&store).await;
    let _guard = locks.lock("held").ttl(LONG).acquire().await.unwrap();
    let call = tokio::spawn(locks.lock("late").ttl(LONG).acquire());
    eventually("the request is sent", TIMEOUT, async || {
        store.count(Method::Acquire) == 2
    })
    .await;
    call.abort();
    locks.shutdown(Duration::ZERO).await;
    assert_eq!([store.remaining("held"), store.remaining("late")], [None, None]);
}

/// The store may share a connection pool with the application, so its runtime must keep running.
#[tokio::test]
async fn runtime_of_store_outlives_manager() {
    let store = TestStore::default();
    let locks = manager(&store).await;
    locks.lock("a").acquire().await.unwrap().release().await.unwrap();
    locks.shutdown(Duration::ZERO).await;
    drop(locks);
    eventually("the manager has dropped the store", TIMEOUT, async || {
        store.is_last_clone()
    })
    .await;
    let runtime = store.state().runtime.take().unwrap();
    runtime
        .spawn(async { tokio::time::sleep(ms(100)).await })
        .await
        .unwrap();
}

#[tokio::test]
async fn slow_grant_is_not_reported_as_late_renewal() {
    let (traces, stopwatch, store) = (Traces::of_process(), Stopwatch::start(), TestStore::default());
    store.inject(Method::Acquire, Fault::IsSlow(ms(3_000)), 1);
    let request = manager(&store).await.lock("slow").ttl(ms(6_000)).renew_every(ms(500));
    let _guard = request.wait(LONG).acquire().await.unwrap();
    eventually("a renewal", TIMEOUT, async || store.count(Method::Renew) > 1).await;
    let warnings = traces.events(|event| event.is_warning() && event.fields.say("renewal is late"));
    assert!(warnings.is_empty() || stopwatch.stalled() > ms(200), "{warnings:?}");
}

/// A store with a dead shard. That shard has the key "dead" and the keys of the first eight probes.
#[derive(Clone, Default)]
struct Sharded {
    store: TestStore,
    probes: Arc<AtomicUsize>,
}

impl LockStore for Sharded {
    async fn try_acquire(&self, key: &str, token: &str, ttl: Duration) -> Result<Option<Fence>, StoreError> {
        if key == "dead" || (key.contains("probe") && self.probes.fetch_add(1, Ordering::SeqCst) < 8) {
            return Err(StoreError::new("the shard is down"));
        }
        self.store.try_acquire(key, token, ttl).await
    }

    async fn renew(&self, key: &str, token: &str, ttl: Duration) -> Result<Ownership, StoreError> {
        self.store.renew(key, token, ttl).await
    }

    async fn release(&self, key: &str, token: &str) -> Result<Ownership, StoreError> {
        self.store.release(key, token).await
    }
}

#[tokio::test]
async fn one_dead_shard_does_not_open_circuit_breaker() {
    let locks = manager(&Sharded::default()).await;
    let failed = locks.lock("dead").wait(ms(5_500)).acquire().await;
    assert!(failed.unwrap_err().is_unavailable());
    assert!(locks.lock("alive").try_acquire().await.unwrap().is_some());
}

#[tokio::test]
async fn hanging_renewals_do_not_affect_other_leases() {
    let store = TestStore::default();
    let locks = manager(&store).await;
    let acquire = async |number: usize| {
        let key = format!("{}:{number}", if number.is_multiple_of(3) { "bad" } else { "good" });
        locks.lock(key).ttl(ms(3_000)).acquire().await.unwrap()
    };
    let guards = join_all((0..90).map(acquire)).await;
    store.state().faulty_key = Some("bad");
    store.inject(Method::Renew, Fault::Hangs, usize::MAX);
    let losses = guards.iter().step_by(3).map(|guard| guard.lease().lost());
    within(CALL_LIMIT, "the losses", join_all(losses)).await;
    tokio::time::sleep(ms(500)).await;
    assert_eq!(guards.iter().filter(|guard| guard.lease().is_held()).count(), 60);
}
