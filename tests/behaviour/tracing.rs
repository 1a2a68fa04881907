//! The tracing span of a lease, and the warnings about failures.

use std::time::Duration;

use lock_runtime::{LockError, LockManager, LostReason, distributed_lock};
use lock_tests::common::{current_lease, ms, soon};
use lock_tests::traces::{Fields, Traced, Traces};
use lock_tests::{Fixture, TIMEOUT, each_backend, eventually};

/// Returns the finished spans for this key.
fn ended_holds(key: &str) -> Vec<Fields> {
    let has_ended = |span: &Traced| span.fields.get("key").contains(key) && !span.fields.get("outcome").is_empty();
    let spans = Traces::of_process().spans(has_ended);
    spans.into_iter().map(|span| span.fields).collect()
}

async fn ended_hold(key: &str) -> Fields {
    let what = format!("a span of {key} has its outcome");
    eventually(&what, TIMEOUT, async || !ended_holds(key).is_empty()).await;
    ended_holds(key).remove(0)
}

/// Events at warning or above that are about this key.
fn warnings(key: &str) -> Vec<Traced> {
    Traces::of_process().events(|event| event.is_warning() && event.fields.say(key))
}

async fn until_warning(key: &str, names: &str) {
    let what = format!("a warning about {key} that names {names}");
    eventually(&what, TIMEOUT, async || {
        warnings(key).iter().any(|warning| warning.fields.say(names))
    })
    .await;
}

#[tokio::test]
async fn span_records_key_owner_fence_times_and_outcome() {
    #[distributed_lock(key = "traced:<backend>", manager = locks)]
    async fn job(locks: &LockManager, backend: &str) -> Result<String, LockError> {
        Ok(current_lease().fence().to_string())
    }
    Traces::of_process();
    each_backend(async |fixture| {
        let fence = job(fixture.manager(), fixture.name()).await.unwrap();
        let span = ended_hold(&format!("traced:{}", fixture.name())).await;
        assert_eq!(span.get("owner"), "one", "{span:?}");
        assert_eq!(span.get("fence"), fence, "{span:?}");
        for field in ["waited_ms", "held_ms", "outcome"] {
            assert!(!span.get(field).is_empty(), "{field} is missing: {span:?}");
        }
    })
    .await;
}

#[tokio::test]
async fn nested_call_creates_no_extra_span() {
    #[distributed_lock(key = "traced nested:<backend>", reentrant, manager = locks)]
    async fn job(locks: &LockManager, backend: &str, levels: u8) -> Result<(), LockError> {
        if levels > 0 {
            Box::pin(job(locks, backend, levels - 1)).await?;
        }
        Ok(())
    }
    Traces::of_process();
    let fixture = Fixture::memory().await;
    for _ in 0..3 {
        job(fixture.manager(), fixture.name(), 2).await.unwrap();
    }
    let key = format!("traced nested:{}", fixture.name());
    eventually("three spans", TIMEOUT, async || ended_holds(&key).len() == 3).await;
}

#[tokio::test]
async fn guard_span_records_owner_and_fence() {
    Traces::of_process();
    let fixture = Fixture::memory().await;
    let key = format!("traced guard:{}", fixture.name());
    let guard = fixture.manager().lock(key.clone()).acquire().await.unwrap();
    let fence = guard.fence().to_string();
    guard.release().await.unwrap();
    let span = ended_hold(&key).await;
    assert_eq!([span.get("owner"), span.get("fence")], ["one", &fence]);
}

#[tokio::test(start_paused = true)]
async fn span_outcome_distinguishes_lost_from_released() {
    Traces::of_process();
    let fixture = Fixture::memory().await;
    let key = |kind: &str| format!("traced {kind}:{}", fixture.name());
    fixture.manager().lock(key("good")).run(async {}).await.unwrap();
    let lock = fixture.manager().lock(key("lost")).ttl(ms(1000)).never_renew();
    let error = soon("it expires", lock.run(std::future::pending::<()>()))
        .await
        .unwrap_err();
    assert!(error.is_lost());
    let (good, lost) = (ended_hold(&key("good")).await, ended_hold(&key("lost")).await);
    assert_ne!(good.get("outcome"), lost.get("outcome"));
}

#[tokio::test]
async fn lost_lease_logs_warning_with_reason() {
    Traces::of_process();
    each_backend(async |fixture| {
        let (locks, name) = (fixture.manager(), fixture.name());
        let expires = format!("traced expiry:{name}");
        let lock = locks.lock(expires.clone()).ttl(ms(1000)).never_renew();
        soon("it expires", lock.run(std::future::pending::<()>()))
            .await
            .unwrap_err();
        until_warning(&expires, &LostReason::Expired.to_string()).await;

        let freed = format!("traced theft:{name}");
        let lock = locks.lock(freed.clone()).ttl(ms(6000)).renew_every(ms(100));
        let guard = lock.acquire().await.unwrap();
        locks.force_release(freed.clone()).await.unwrap();
        soon("the loss is noticed", guard.lease().lost()).await;
        until_warning(&freed, &LostReason::Missing.to_string()).await;
    })
    .await;
}

#[tokio::test]
async fn control_characters_of_key_are_escaped_in_spans_and_events() {
    Traces::of_process();
    let locks = LockManager::in_memory();
    let raw = "traced raw\n\u{1b}[2J";
    let escaped = r"traced raw\n\u{1b}[2J";
    let guard = locks.lock(raw).acquire().await.unwrap();
    locks.force_release(raw).await.unwrap();
    drop(guard);
    assert_eq!(warnings(raw).len(), 0);
    until_warning(escaped, "by force").await;
    ended_hold(escaped).await;
}

#[tokio::test]
async fn result_that_is_not_cached_logs_warning() {
    Traces::of_process();
    let (locks, key) = (LockManager::in_memory(), "traced result");
    let body = async {
        locks.force_release(key).await.unwrap();
        current_lease().lost().await;
        Ok::<u32, ()>(7)
    };
    let call = locks
        .lock(key)
        .continue_when_lost()
        .fingerprint(())
        .run_once(TIMEOUT, body);
    assert_eq!(call.await.unwrap(), Ok(7));
    until_warning(key, "may not have been cached").await;
}

#[tokio::test]
async fn successful_call_logs_no_warning() {
    Traces::of_process();
    each_backend(async |fixture| {
        let key = format!("traced quiet:{}", fixture.name());
        let lock = fixture.manager().lock(key.clone()).ttl(Duration::from_secs(60));
        lock.run(async {}).await.unwrap();
        ended_hold(&key).await;
        let warnings = warnings(&key);
        assert!(warnings.is_empty(), "{warnings:?}");
    })
    .await;
}

#[tokio::test]
async fn leader_has_no_span_and_its_events_have_the_key() {
    let (traces, locks) = (Traces::of_process(), LockManager::in_memory());
    let leading = locks
        .election("unspanned:lead")
        .lead(|_| async { tracing::info!("a step of the leader") });
    leading.await.unwrap();
    assert!(
        traces.events(|event| event.fields.say("a step of the leader"))[0]
            .spans
            .is_empty()
    );

    let campaign = || {
        locks
            .election("unspanned:campaign")
            .renew_every(ms(10))
            .campaign()
            .unwrap()
    };
    let leadership = tracing::info_span!("startup").in_scope(campaign);
    assert!(leadership.changed().await);
    locks.force_release("unspanned:campaign").await.unwrap();
    until_warning("unspanned:campaign", "lease lost").await;
    let events = traces.events(|event| event.fields.get("key").contains("unspanned:"));
    assert!(events.iter().all(|event| event.spans.is_empty()), "{events:?}");
}
