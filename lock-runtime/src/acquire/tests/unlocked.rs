//! Tests when a call with `on_unavailable = "run"` goes on without its lock.

use super::*;
use crate::backend::BackendResult;

#[derive(Debug, PartialEq, Eq)]
enum Outcome {
    Locked,
    Unlocked,
    Conflict,
    Error,
}

/// Makes a call that may run without its lock. Returns how it has ended, and after what time.
async fn optional(manager: &Arc<ManagerInner>, options: CallOptions) -> (Outcome, Duration) {
    let began = Instant::now();
    let keys = Keys::from(Key::from("k"));
    let acquirer = manager.acquirer(keys.first()).unwrap();
    let outcome = match acquirer
        .acquire(&keys, &resolved(&options.run_when_unavailable()))
        .await
    {
        Ok(Acquisition::Lease(_)) => Outcome::Locked,
        Ok(Acquisition::Unlocked(_)) => Outcome::Unlocked,
        Ok(Acquisition::Cached(record)) => panic!("{record}"),
        Err(error) if error.is_conflict() => Outcome::Conflict,
        Err(_) => Outcome::Error,
    };
    (outcome, began.elapsed())
}

fn always(after: Duration, reply: impl Fn() -> BackendResult<Acquired>) -> Arc<ManagerInner> {
    let replies = (0..1_000).map(|_| (after, reply()));
    MockBackend::default().acquires(replies).manager().1
}

fn policies() -> [CallOptions; 4] {
    [
        CallOptions::fail(),
        CallOptions::skip(),
        CallOptions::retry(),
        CallOptions::retry().wait_forever(),
    ]
}

#[tokio::test(start_paused = true)]
async fn each_policy_gives_backend_at_most_5_s() {
    for options in policies() {
        let refuses = always(AT_ONCE, unsent);
        assert_eq!(optional(&refuses, options).await, (Outcome::Unlocked, ms(3_800)));
        let (_, hangs) = MockBackend::default().manager();
        assert_eq!(optional(&hangs, options).await, (Outcome::Unlocked, ms(4_500)));
    }
}

#[tokio::test(start_paused = true)]
async fn call_has_its_lock_after_brief_outage() {
    for options in policies() {
        let replies = (0..5).map(|_| unsent()).chain([Ok(granted())]);
        let backend = MockBackend::default().acquires(replies.map(|reply| (AT_ONCE, reply)));
        assert_eq!(optional(&backend.manager().1, options).await.0, Outcome::Locked);
    }
}

#[tokio::test(start_paused = true)]
async fn slow_reply_is_no_outage_although_wait_is_short() {
    let slow = always(ms(2_000), || Ok(BUSY));
    let options = CallOptions::retry().wait(ms(100));
    assert_eq!(optional(&slow, options).await, (Outcome::Conflict, ms(2_000)));
}

#[tokio::test(start_paused = true)]
async fn only_outage_lets_call_run_unlocked() {
    let kinds = [
        (BackendErrorKind::Transient, Outcome::Unlocked),
        (BackendErrorKind::Unconfirmed, Outcome::Unlocked),
        (BackendErrorKind::Overloaded, Outcome::Error),
        (BackendErrorKind::Split, Outcome::Error),
        (BackendErrorKind::Permanent, Outcome::Error),
        (BackendErrorKind::WrongType, Outcome::Error),
    ];
    for options in [CallOptions::fail(), CallOptions::retry()] {
        for (kind, expected) in &kinds {
            let manager = always(AT_ONCE, || failed(*kind, Applied::No));
            assert_eq!(optional(&manager, options).await.0, *expected, "{kind:?}");
        }
        let busy = always(AT_ONCE, || Ok(BUSY));
        assert_eq!(optional(&busy, options).await.0, Outcome::Conflict);
        let grants_late = always(ms(200), || Ok(granted()));
        assert_eq!(optional(&grants_late, options.ttl(ms(100))).await.0, Outcome::Error);
    }
}

#[tokio::test(start_paused = true)]
async fn last_failure_decides() {
    let replies = [unsent(), failed(BackendErrorKind::Permanent, Applied::No)];
    let backend = MockBackend::default().acquires(replies.map(|reply| (AT_ONCE, reply)));
    assert_eq!(
        optional(&backend.manager().1, CallOptions::retry()).await.0,
        Outcome::Error
    );
}

#[tokio::test(start_paused = true)]
async fn open_breaker_gives_backend_no_time() {
    let manager = always(AT_ONCE, unsent);
    for _ in 0..2 {
        assert!(acquire(&manager, &CallOptions::fail()).await.is_err());
    }
    for options in policies() {
        assert_eq!(optional(&manager, options).await, (Outcome::Unlocked, Duration::ZERO));
    }
    crate::manager::shutdown::enter(&manager, ShutdownPhase::Grace);
    assert_eq!(optional(&manager, CallOptions::retry()).await.0, Outcome::Error);
}

#[tokio::test(start_paused = true)]
async fn shutdown_during_outage_is_error() {
    let manager = always(AT_ONCE, unsent);
    let shutdown = async {
        sleep(ms(1_000)).await;
        crate::manager::shutdown::enter(&manager, ShutdownPhase::Grace);
    };
    let (outcome, ()) = tokio::join!(optional(&manager, CallOptions::retry()), shutdown);
    assert_eq!(outcome, (Outcome::Error, ms(1_000)));
}

#[tokio::test(start_paused = true)]
async fn call_runs_unlocked_behind_waiter_that_sits_outage_out() {
    let replies = (0..2).map(|_| Ok(BUSY)).chain((0..1_000).map(|_| unsent()));
    let (_, manager) = MockBackend::default()
        .acquires(replies.map(|reply| (AT_ONCE, reply)))
        .manager();
    let forever = CallOptions::retry().wait_forever();
    let follower = async {
        sleep(ms(1)).await;
        optional(&manager, forever).await
    };
    tokio::select! {
        _ = acquire(&manager, &forever) => panic!("the first waiter has given up"),
        (outcome, took) = follower => {
            assert_eq!(outcome, Outcome::Unlocked);
            assert!(took < ms(5_000), "{took:?}");
        }
    }
}
