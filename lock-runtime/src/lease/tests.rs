//! Tests a lease together with its body, its renewals and its release, on a paused clock.

use std::future::pending;

use tokio::time::{Instant, sleep, timeout};

use super::*;
use crate::backend::Released;
use crate::context::shutdown::ShutdownPhase;
use crate::hold::body::run;
use crate::manager::mock_backend::{MockBackend, active_leases, lease, ms};
use crate::options::CallOptions;
use crate::release::handle::LeaseHandle;

/// Longer than every test.
const LONG: Duration = Duration::from_secs(600);

#[tokio::test(start_paused = true)]
async fn extend_does_not_count_renewal_sent_before_it() {
    let (backend, manager) = MockBackend::default().manager();
    *backend.renewal_takes.lock().unwrap() = ms(200);
    let held = Lease::new(lease(&manager, &CallOptions::fail()));
    active_leases(&manager).check("k");
    sleep(ms(100)).await;
    let began = Instant::now();
    held.extend().await.unwrap();
    // The first renewal takes another 100 ms, and the second one 200 ms.
    assert_eq!((began.elapsed(), backend.renewed.lock().unwrap().len()), (ms(300), 2));
}

#[tokio::test(start_paused = true)]
async fn extend_fails_after_three_seconds_if_backend_hangs() {
    let (backend, manager) = MockBackend::default().manager();
    *backend.renewal_takes.lock().unwrap() = LONG;
    let held = Lease::new(lease(&manager, &CallOptions::fail()));
    let began = Instant::now();
    assert!(held.extend().await.unwrap_err().is_unavailable());
    assert!((ms(3_000)..=ms(5_000)).contains(&began.elapsed()) && held.is_held());
}

#[tokio::test(start_paused = true)]
async fn max_hold_is_reported_before_hung_renewal_times_out() {
    let (backend, manager) = MockBackend::default().manager();
    let options = CallOptions::fail().ttl(ms(30_000)).max_hold(ms(35_700));
    let held = lease(&manager, &options);
    sleep(ms(35_000)).await;
    *backend.renewal_takes.lock().unwrap() = LONG;
    let began = Instant::now();
    active_leases(&manager).check("k");
    held.wait_ended().await;
    assert_eq!(began.elapsed(), ms(700));
}

#[tokio::test(start_paused = true)]
async fn loss_wakes_both_first_and_reentered_body() {
    let (_, manager) = MockBackend::default().manager();
    let held = lease(&manager, &CallOptions::fail());
    let first = LeaseHandle::new(Arc::clone(&held), active_leases(&manager));
    let bodies =
        [first.clone(), first].map(|handle| tokio::spawn(run(handle, &const { CallOptions::fail() }, pending::<()>())));
    sleep(ms(1)).await;
    held.mark_lost(LostReason::Expired);
    for body in bodies {
        assert!(timeout(ms(1), body).await.unwrap().unwrap().unwrap_err().is_lost());
    }
}

#[tokio::test(start_paused = true)]
async fn call_waits_for_reply_to_its_release() {
    let backend = MockBackend::default().releases([(ms(100), Ok(Released::Done))]);
    let (_, manager) = backend.manager();
    let handle = LeaseHandle::new(lease(&manager, &CallOptions::fail()), active_leases(&manager));
    let began = Instant::now();
    run(handle, &const { CallOptions::fail() }, async {}).await.unwrap();
    assert_eq!(began.elapsed(), ms(100));
}

#[tokio::test(start_paused = true)]
async fn released_lease_is_freed_before_its_next_renewal() {
    let (_, manager) = MockBackend::default().manager();
    let held = lease(&manager, &CallOptions::fail().ttl(LONG));
    let weak = Arc::downgrade(&held);
    drop(LeaseHandle::new(held, active_leases(&manager)));
    sleep(ms(2_000)).await;
    assert_eq!(weak.strong_count(), 0);
}

#[tokio::test(start_paused = true)]
async fn stopped_manager_renews_no_lease() {
    let (backend, manager) = MockBackend::default().manager();
    let _held = lease(&manager, &CallOptions::fail());
    active_leases(&manager).stop();
    sleep(LONG).await;
    assert_eq!(*backend.renewed.lock().unwrap(), []);
}

#[tokio::test(start_paused = true)]
async fn debug_output_shows_fencing_token_and_state() {
    let (_, manager) = MockBackend::default().manager();
    let text = format!("{:?}", Lease::new(lease(&manager, &CallOptions::fail())));
    assert!(text.contains("fence: Fence(1), state: Held"), "{text}");
}

#[tokio::test]
async fn body_that_ends_after_grace_is_lost_before_shutdown_reaches_its_lease() {
    let locks = crate::LockManager::in_memory();
    let body = async { crate::manager::shutdown::enter(&locks.0, ShutdownPhase::Stopping) };
    let error = locks.lock("a").run(body).await.unwrap_err();
    assert_eq!(error.lost_reason(), Some(crate::LostReason::Shutdown));
}
