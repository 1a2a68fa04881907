//! Tests when the circuit breaker opens and closes.

use super::*;
use crate::backend::BackendResult;

fn always(reply: fn() -> BackendResult<Acquired>) -> MockBackend {
    MockBackend::default().acquires((0..10_000).map(|_| (AT_ONCE, reply())))
}

/// Returns an error that a non-waiting call does not retry.
fn unconfirmed() -> BackendResult<Acquired> {
    failed(BackendErrorKind::Unconfirmed, Applied::No)
}

/// Makes a call at each of `times`, in milliseconds. Returns the times at which the breaker
/// rejected a call, and when it sent a probe.
async fn calls_at(backend: MockBackend, times: impl IntoIterator<Item = u64>) -> (Vec<u64>, Vec<u128>) {
    let (backend, manager) = backend.manager();
    let began = Instant::now();
    let mut rejected = Vec::new();
    for time in times {
        tokio::time::sleep_until(began + ms(time)).await;
        let outcome = acquire(&manager, &CallOptions::fail()).await;
        if outcome.is_err_and(|error| error.to_string().contains("not attempted, because requests")) {
            rejected.push(time);
        }
    }
    sleep(ms(1)).await;
    let probes = backend.probed_at.lock().unwrap();
    (rejected, probes.iter().map(|at| (*at - began).as_millis()).collect())
}

#[tokio::test(start_paused = true)]
async fn breaker_probes_after_3_s_and_rejects_after_5_s() {
    // The first probes fail after a second of silence.
    let times = [0, 1_000, 2_000, 2_999, 3_000, 3_999, 4_100, 4_299, 4_300, 4_999, 5_000];
    let (rejected, probes) = calls_at(always(unconfirmed), times).await;
    assert_eq!(rejected, [5_000]);
    assert_eq!(probes, [&[3_000; 12][..], &[4_100, 4_300, 4_999]].concat());
}

#[tokio::test(start_paused = true)]
async fn breaker_resets_after_1500_ms_without_calls() {
    for (gap, is_forgotten) in [(1_499, false), (1_500, true)] {
        let times = (0..=5).map(|second| second * 1_000).chain([5_000 + gap, 5_001 + gap]);
        let (rejected, _) = calls_at(always(unconfirmed), times).await;
        assert_eq!(rejected.len(), if is_forgotten { 1 } else { 3 });
    }
}

#[tokio::test(start_paused = true)]
async fn probe_closes_breaker_unless_outage_persists() {
    let permanent = failed(BackendErrorKind::Permanent, Applied::No);
    for (reply, closes) in [(Ok(granted()), true), (permanent, true), (unsent(), false)] {
        // The first probes, and one each at 3 s and at 4 s.
        let failures = (0..14).map(|_| unsent());
        let backend = always(unconfirmed).probes(failures.chain([reply]).map(|reply| (AT_ONCE, reply)));
        let times = (0..=6).map(|second| second * 1_000);
        let (rejected, _) = calls_at(backend, times).await;
        assert_eq!(rejected, if closes { &[5_000][..] } else { &[5_000, 6_000] });
    }
}

#[tokio::test(start_paused = true)]
async fn breaker_stays_closed_until_its_probes_have_failed() {
    let (rejected, _) = calls_at(always(unconfirmed), [0, 9_000, 9_999, 10_001]).await;
    assert_eq!(rejected, [10_001]);
}

#[tokio::test(start_paused = true)]
async fn overload_does_not_open_breaker() {
    let backend = always(|| failed(BackendErrorKind::Overloaded, Applied::NotSent));
    let outcome = calls_at(backend, (0..=6).map(|second| second * 1_000)).await;
    assert_eq!(outcome, (vec![], vec![]));
}

#[tokio::test(start_paused = true)]
async fn waiting_call_bypasses_and_closes_open_breaker() {
    let failures = (0..5).map(|_| unconfirmed());
    let replies = failures.chain([Ok(granted()), Ok(BUSY)]).map(|reply| (AT_ONCE, reply));
    let (_backend, manager) = MockBackend::default().acquires(replies).manager();
    let fail = async || acquire(&manager, &CallOptions::fail()).await.map(drop).unwrap_err();
    for _ in 0..6 {
        assert!(fail().await.is_unavailable());
        sleep(ms(1_000)).await;
    }
    let _lease = acquire(&manager, &CallOptions::skip()).await.unwrap();
    assert!(fail().await.is_conflict());
}
