//! `once` and schedules take several requests on a store. These tests come between them.

use std::time::{Duration, SystemTime};

use futures_util::future::join_all;
use lock_runtime::{LockError, LockManager, distributed_lock};
use lock_tests::common::{Count, Gate};
use lock_tests::traces::Traces;
use lock_tests::{TIMEOUT, eventually, poll_until};

use crate::test_store::{Fault, FullStore, Method, TestStore, manager, ms};

#[distributed_lock(key = "pay", once = "1h", fingerprint = (), ttl = "10m", on_conflict = "retry", manager = locks)]
async fn pay(locks: &LockManager, runs: &Count) -> Result<(), LockError> {
    runs.add();
    Ok(())
}

async fn until_acquire_is_sent(store: &FullStore) {
    eventually("the acquire", TIMEOUT, async || store.0.count(Method::Acquire) > 0).await;
}

#[tokio::test]
async fn result_stored_during_acquire_prevents_second_run() {
    let (store, runs) = (FullStore::default(), Count::default());
    let (slow, fast) = (manager(&store).await, manager(&store).await);
    store.0.inject(Method::Acquire, Fault::IsSlow(ms(1_000)), 1);
    let overtake = async {
        until_acquire_is_sent(&store).await;
        pay(&fast, &runs).await
    };
    tokio::try_join!(pay(&slow, &runs), overtake).unwrap();
    assert_eq!((runs.get(), store.0.remaining("pay")), (1, None));
}

#[tokio::test]
async fn failed_read_under_lock_runs_nothing_and_frees_lock() {
    let (store, runs) = (FullStore::default(), Count::default());
    let locks = manager(&store).await;
    store.0.state().fault_after_grant = Some((Method::Get, Fault::Refuses));
    assert!(pay(&locks, &runs).await.unwrap_err().is_unavailable());
    assert_eq!(runs.get(), 0);
    eventually("the release", TIMEOUT, async || {
        store.0.state().has_granted_and_deleted_all()
    })
    .await;
}

#[tokio::test]
async fn result_is_cached_and_forgotten_despite_failed_write() {
    for fault in [Fault::Fails, Fault::FailsAfterApplying] {
        let (store, runs) = (FullStore::default(), Count::default());
        let locks = manager(&store).await;
        for round in 1..=2 {
            store.0.inject(Method::Set, fault, 1);
            pay(&locks, &runs).await.unwrap();
            pay(&locks, &runs).await.unwrap();
            assert_eq!(runs.get(), round);
            store.0.inject(Method::Set, fault, 1);
            assert!(locks.forget("pay").await.unwrap());
        }
    }
}

#[tokio::test]
async fn result_that_store_refuses_still_prevents_second_run() {
    let store = FullStore::default();
    let runs = Count::default();
    let locks = manager(&store).await;
    store.0.inject(Method::Set, Fault::Refuses, 1);
    pay(&locks, &runs).await.unwrap();
    let repeat = pay(&locks, &runs).await;
    assert!(matches!(repeat, Err(LockError::UnreadableResult { .. })), "{repeat:?}");
    assert_eq!((runs.get(), store.0.remaining("pay")), (1, None));
}

#[tokio::test]
async fn crowd_shares_reads_of_cached_result() {
    let (store, runs) = (FullStore(TestStore::with_rtt(ms(100))), Count::default());
    let locks = manager(&store).await;
    pay(&locks, &runs).await.unwrap();
    let before = store.0.state().requests.len();
    assert!(
        join_all((0..500).map(|_| pay(&locks, &runs)))
            .await
            .iter()
            .all(Result::is_ok)
    );
    let requests = store.0.state().requests.len() - before;
    assert!(requests < 100, "{requests}");
}

#[tokio::test]
async fn tick_follows_clock_of_store_and_one_in_future_is_logged() {
    let (store, traces, gate) = (FullStore::default(), Traces::of_process(), Gate::default());
    let (locks, hour) = (manager(&store).await, Duration::from_secs(3_600));
    store.0.state().clock_offset = 2 * hour;
    let early = async |tick| {
        assert!(tick > SystemTime::now() + hour);
        gate.pass().await;
        Ok::<_, LockError>(())
    };
    poll_until(locks.schedule("skewed").every(ms(1_000), &early), gate.entered()).await;
    store.0.state().clock_offset = Duration::ZERO;
    let warned = async || {
        !traces
            .events(|event| event.fields.say("skewed") && event.fields.say("in the future"))
            .is_empty()
    };
    poll_until(
        locks.schedule("skewed").every(ms(1_000), &early),
        eventually("the warning", TIMEOUT, warned),
    )
    .await;
}

#[tokio::test]
async fn lease_is_renewed_during_slow_write_of_result() {
    let (store, runs) = (FullStore::default(), Count::default());
    let (first, second) = (manager(&store).await, manager(&store).await);
    // Each write takes longer than the timeout of a request, and ends after the first ttl.
    store.0.inject(Method::Set, Fault::IsSlow(ms(4_600)), 10);
    let pay = async |locks: &LockManager| {
        let request = locks.lock("pay").ttl(ms(8_000)).renew_every(ms(4_000)).wait(TIMEOUT);
        let charge = async {
            runs.add();
            tokio::time::sleep(ms(3_500)).await;
            Ok::<_, ()>(())
        };
        request
            .backoff(ms(10), ms(10))
            .fingerprint(())
            .run_once(ms(600_000), charge)
            .await
    };
    for paid in join_all([pay(&first), pay(&second)]).await {
        paid.unwrap().unwrap();
    }
    assert_eq!((runs.get(), store.0.remaining("pay")), (1, None));
}
