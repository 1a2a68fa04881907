//! Tests calls with several keys, on a backend that needs one request per key.

use super::*;
use crate::acquire::contended_keys::ContendedKeys;
use crate::backend::{BackendResult, OwnerToken, WaitsFor};
use crate::background::clock::BootInstant;
use crate::key::{Key, Keys};

fn free(fence: u64) -> BackendResult<Acquired> {
    Ok(Acquired::granted(Fences::one(Fence::from(fence))))
}

fn held() -> BackendResult<Acquired> {
    Ok(Acquired::refused(StoredLock::unknown(None)))
}

fn replying(latency: u64, replies: impl IntoIterator<Item = BackendResult<Acquired>>) -> MockBackend {
    MockBackend::default()
        .acquires(replies.into_iter().map(|reply| (ms(latency), reply)))
        .releases((0..20).map(|_| (ms(latency), Ok(Released::Done))))
}

fn with_wait_queues(mut backend: MockBackend) -> MockBackend {
    backend.has_wait_queues = true;
    backend
}

/// Makes one call. Returns its fencing token, and the requests that it has sent.
async fn lock(backend: MockBackend, keys: &str, options: &CallOptions) -> (Result<u64, LockError>, String) {
    let (backend, manager) = backend.manager();
    let began = Instant::now();
    let lease = acquire_all(&manager, keys, options).await;
    let requests = backend.timeline(began);
    (lease.map(|lease| lease.inner().fence.get()), requests)
}

#[tokio::test(start_paused = true)]
async fn multi_key_lease_gets_largest_fencing_token() {
    let backend = replying(10, [free(5), free(9), free(7)]);
    let (fence, requests) = lock(backend, "abc", &CallOptions::fail()).await;
    assert_eq!(fence.unwrap(), 9);
    assert_eq!(requests, "0: acquire a; 10: acquire b, acquire c; 20: raise a, raise c");
}

#[tokio::test(start_paused = true)]
async fn conflict_names_its_key_and_releases_other_keys() {
    let (error, requests) = lock(replying(10, [held()]), "abc", &CallOptions::fail()).await;
    assert_eq!(error.unwrap_err().key().unwrap().as_str(), "a");
    assert_eq!(requests, "0: acquire a");

    let backend = replying(10, [free(1), free(1), held()]);
    let (error, requests) = lock(backend, "abc", &CallOptions::fail()).await;
    assert_eq!(error.unwrap_err().key().unwrap().as_str(), "c");
    assert_eq!(
        requests,
        "0: acquire a; 10: acquire b, acquire c; 20: release a, release b"
    );
}

#[tokio::test(start_paused = true)]
async fn permanent_failure_outranks_transient_failure_and_conflict() {
    let refused = failed(BackendErrorKind::WrongType, Applied::No);
    let backend = replying(10, [free(1), held(), unsent(), refused]);
    let (error, _) = lock(backend, "abcd", &CallOptions::fail()).await;
    assert!(matches!(error, Err(LockError::WrongType { .. })), "{error:?}");
}

#[tokio::test(start_paused = true)]
async fn cancelled_call_releases_requested_keys() {
    let (backend, manager) = replying(10, [free(1), free(1)]).manager();
    let began = Instant::now();
    let call = timeout(ms(15), acquire_all(&manager, "ab", &CallOptions::fail())).await;
    assert!(call.is_err());
    sleep(ms(1)).await;
    assert_eq!(
        backend.timeline(began),
        "0: acquire a; 10: acquire b; 15: release a, release b"
    );
}

/// Returns a backend for the keys `a` to `d` that refuses `b` once.
fn second_is_held_at_first(latency: u64) -> MockBackend {
    let first_request = [free(1), held(), free(1), free(1)];
    replying(latency, first_request.into_iter().chain((0..4).map(|_| free(2))))
}

#[tokio::test(start_paused = true)]
async fn without_wait_queues_contended_key_is_acquired_before_later_keys() {
    let (fence, requests) = lock(second_is_held_at_first(10), "abcd", &waiting(LONG)).await;
    assert_eq!(fence.unwrap(), 2);
    assert!(
        requests.ends_with("; 30: acquire a; 40: acquire b; 50: acquire c, acquire d"),
        "{requests}"
    );
}

#[tokio::test(start_paused = true)]
async fn remaining_keys_are_requested_together_when_time_is_short() {
    // Three rounds must fit into a third of the ttl, and into half of the 4.5 s for a request.
    for (latency, ttl, is_short) in [
        (100, 900, false),
        (101, 900, true),
        (750, 30_000, false),
        (751, 30_000, true),
    ] {
        let options = waiting(LONG).ttl(ms(ttl)).never_renew();
        let (_, requests) = lock(second_is_held_at_first(latency), "abcd", &options).await;
        let (_, last_round) = requests.rsplit_once(": ").unwrap();
        let expected = if is_short {
            "acquire b, acquire c, acquire d"
        } else {
            "acquire c, acquire d"
        };
        assert_eq!(last_round, expected, "{requests}");
    }
}

#[tokio::test(start_paused = true)]
async fn round_time_is_estimated_from_mean_of_earlier_rounds() {
    // Four rounds of 100 ms take exactly a third of a ttl of 1,200 ms.
    for (ttl, last_round) in [
        (1_200, "acquire d, acquire e"),
        (1_199, "acquire c, acquire d, acquire e"),
    ] {
        let first_request = [free(1), held(), held(), free(1), free(1)];
        let backend = replying(100, first_request.into_iter().chain((0..5).map(|_| free(2))));
        let (_, requests) = lock(backend, "abcde", &waiting(LONG).ttl(ms(ttl)).never_renew()).await;
        let (_, sent_last) = requests.rsplit_once(": ").unwrap();
        assert_eq!(sent_last, last_round, "{requests}");
    }
}

#[tokio::test(start_paused = true)]
async fn very_slow_server_gets_all_requests_at_once() {
    for (latency, expected) in [
        (1_125, "0: acquire a; 10: acquire b"),
        (1_126, "0: acquire a, acquire b"),
    ] {
        let (backend, manager) = replying(10, [free(1), free(1)]).manager();
        active_leases(&manager).background.latency.record(ms(latency));
        let began = Instant::now();
        let _lease = acquire_all(&manager, "ab", &CallOptions::fail()).await.unwrap();
        assert_eq!(backend.timeline(began), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn queued_waiter_acquires_nothing_until_contended_keys_are_free() {
    let replies = [free(1), held(), held(), Ok(BUSY), free(2), free(2)];
    let (fence, requests) = lock(with_wait_queues(replying(10, replies)), "ab", &waiting(LONG)).await;
    assert_eq!(fence.unwrap(), 2);
    assert_eq!(
        requests,
        "0: acquire a; 10: acquire b; 20: release a; 30: look b; 540: look b; 550: acquire a, acquire b"
    );
}

#[tokio::test(start_paused = true)]
async fn each_request_names_awaited_key_by_its_own_index() {
    let (backend, manager) = with_wait_queues(replying(10, [free(1), held(), held()])).manager();
    assert!(
        timeout(ms(100), acquire_all(&manager, "ab", &waiting(LONG)))
            .await
            .is_err()
    );
    let look_at_b = backend.parameters.lock().unwrap()[2].queue.unwrap();
    assert_eq!(look_at_b.waits_for, WaitsFor::Key(0));
}

/// A late release could end a later lease with the same claim, so the call needs a new claim.
#[tokio::test(start_paused = true)]
async fn waiter_keeps_claim_only_after_confirmed_release() {
    let cases = [
        ((ms(10), Ok(Released::Done)), true),
        ((ms(10), unknown()), false),
        ((ms(201), Ok(Released::Done)), false),
    ];
    for (second_release, keeps_claim) in cases {
        let replies = [free(1), held(), Ok(BUSY), free(2), held(), Ok(BUSY), free(3), free(3)];
        let backend = MockBackend::default()
            .acquires(replies.map(|reply| (ms(10), reply)))
            .releases([(AT_ONCE, Ok(Released::Done)), second_release]);
        let (backend, manager) = with_wait_queues(backend).manager();
        let _lease = acquire_all(&manager, "ab", &waiting(LONG)).await.unwrap();
        // The first request did not join the wait queue, so its claim is never kept.
        assert_eq!(count_claims(&backend), if keeps_claim { 2 } else { 3 });
    }
}

#[tokio::test(start_paused = true)]
async fn conflict_is_reported_despite_failed_release() {
    let backend = MockBackend::default().acquires([free(1), held()].map(|reply| (AT_ONCE, reply)));
    let (outcome, _) = lock(backend, "ab", &CallOptions::fail()).await;
    assert!(outcome.unwrap_err().is_conflict());
}

#[tokio::test(start_paused = true)]
async fn waiter_stays_queued_on_key_that_is_still_held() {
    let replies = [free(1), free(1), held()].into_iter();
    let replies = replies.chain((0..9).flat_map(|_| [free(1), held(), held()]));
    let (error, _) = lock(replying(10, replies), "abc", &waiting(ms(1_000))).await;
    assert_eq!(error.unwrap_err().key().unwrap().as_str(), "c");
}

#[tokio::test(start_paused = true)]
async fn refusal_moves_later_waiters_to_queue_of_held_key() {
    // The first call is refused by `b`, and then by `a`.
    let replies = [free(1), held(), held(), held(), held()];
    let (backend, manager) = replying(10, replies).manager();
    let options = waiting(LONG);
    let began = Instant::now();
    let call = async |start, keys| {
        sleep(ms(start)).await;
        drop(timeout(ms(200), acquire_all(&manager, keys, &options)).await);
    };
    drop(
        timeout(ms(100), async {
            tokio::join!(call(0, "ab"), call(35, "ab"), call(36, "bc"))
        })
        .await,
    );
    // The third call now polls `b`. The second call has moved to the queue of `a`, and sends
    // nothing.
    let requests = backend.timeline(began);
    assert!(
        requests.ends_with("30: acquire a; 40: acquire a, acquire b"),
        "{requests}"
    );
}

#[test]
fn waiter_reserves_free_keys_for_growing_periods() {
    let at = |millis: u64| BootInstant::from_nanos(millis * 1_000_000);
    let held_since = |(key_index, since): &(usize, u64)| StoredLock {
        key_index: *key_index,
        value: OwnerToken {
            since: *since,
            ..OwnerToken::for_test((*since).into(), "owner")
        }
        .text(),
        ..StoredLock::unknown(None)
    };
    let both = Keys::from(vec![Key::from("a"), Key::from("b")]);
    let mut keys = ContendedKeys::default();
    assert_eq!(keys.waits_for(&both), WaitsFor::Nothing);
    let mut refuse = |holders: &[(usize, u64)], now| {
        let refusal = Refusal {
            holders: holders.iter().map(held_since).collect(),
            ..Refusal::default()
        };
        keys.record(&refusal, ms(50), at(now));
        (keys.waits_for(&both), keys.reserves_until())
    };
    let behind_b = (WaitsFor::Key(1), None);
    assert_eq!(refuse(&[(0, 9), (1, 8)], 0), behind_b);
    for (start, period) in [(0, 800), (1_000, 1_200), (3_000, 1_800)] {
        assert_eq!(refuse(&[(0, 7), (1, 8)], start), behind_b);
        let reserving = (WaitsFor::All, Some(at(start + period)));
        assert_eq!(refuse(&[(0, 10)], start), reserving);
        assert_eq!(refuse(&[(1, 8)], start + period - 1), reserving);
        assert_eq!(refuse(&[(1, 8)], start + period), behind_b);
    }
    assert_eq!(refuse(&[(0, 11), (1, 8)], 5_000), behind_b);
    let behind_a = (WaitsFor::Key(0), None);
    assert_eq!(
        refuse(&[(0, 11)], 7_701),
        behind_a,
        "its holder has outlasted the next period"
    );
}

#[tokio::test(start_paused = true)]
async fn overdue_reply_releases_other_keys_after_500_ms() {
    let replies = [
        (AT_ONCE, free(1)),
        (ms(400), free(1)),
        (ms(900), free(1)),
        (AT_ONCE, held()),
    ];
    let (_, requests) = lock(replying(0, []).acquires(replies), "abc", &CallOptions::fail()).await;
    assert!(
        requests.starts_with("0: acquire a, acquire b, acquire c; 500: release a, release b; 900: "),
        "{requests}"
    );
    assert!(requests.ends_with("release c; 910: acquire a"), "{requests}");

    // If all replies are slow, the call waits longer.
    for (second, is_granted) in [(2_000, true), (2_001, false)] {
        let backend = replying(0, []).acquires([(ms(1_000), free(1)), (ms(second), free(1))]);
        let (outcome, _) = lock(backend, "ab", &CallOptions::fail()).await;
        assert_eq!(outcome.is_ok(), is_granted);
    }
}
