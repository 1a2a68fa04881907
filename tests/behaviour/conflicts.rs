//! A conflict reports the holder and its remaining ttl.

use std::time::Duration;

use lock_runtime::{LockError, LockManager};
use lock_tests::common::ms;
use lock_tests::{Fixture, RedlockGroup, each_backend, poll_until, until_waited_for};

const TTL: Duration = Duration::from_secs(60);

/// Asserts that `error` reports `owner` and a plausible remainder of [`TTL`].
fn assert_reports(error: &LockError, owner: &str, when: &str) {
    assert!(error.is_conflict(), "{when}: {error:?}");
    let holder = error.holder().unwrap_or_else(|| panic!("{when}: {error:?}"));
    assert_eq!(holder.owner(), owner, "{when}");
    let remaining = holder.remaining();
    assert!(remaining > TTL / 2 && remaining <= TTL, "{when}: {remaining:?}");
    let text = error.to_string();
    let seconds = format!("expires in {}", remaining.as_secs());
    assert!(text.contains(&seconds), "{when}: {text}");
    assert!(text.contains(owner) && text.contains("job"), "{when}: {text}");
}

/// Asserts that waiting and non-waiting calls get a conflict that reports `holder`.
async fn assert_conflicts_report(locks: &LockManager, holder: &str) {
    let waits = async |wait| {
        locks
            .lock("job")
            .ttl(TTL)
            .wait(wait)
            .acquire()
            .await
            .map(drop)
            .unwrap_err()
    };
    assert_reports(&waits(Duration::ZERO).await, holder, "at once");
    // Only the first waiter contacts the server; the others queue behind it.
    let (first, second, third) = tokio::join!(waits(ms(300)), waits(ms(250)), waits(ms(200)));
    for error in [first, second, third] {
        assert_reports(&error, holder, "after a wait");
    }
}

#[tokio::test]
async fn conflict_reports_holder_and_remaining_ttl() {
    each_backend(async |fixture| {
        let _held = fixture.another_manager().lock("job").ttl(TTL).acquire().await.unwrap();
        assert_conflicts_report(fixture.manager(), "two").await;
        // The holder may also belong to the same manager.
        assert_conflicts_report(fixture.another_manager(), "two").await;
    })
    .await;
}

#[tokio::test]
async fn redlock_conflict_reports_holder_and_remaining_ttl() {
    let group = RedlockGroup::start(3);
    let connect = async |owner: &str| {
        let builder = LockManager::builder().url(group.url()).owner(owner);
        builder.connect().await.unwrap()
    };
    let (one, two) = (connect("one").await, connect("two").await);
    let _held = two.lock("job").ttl(TTL).acquire().await.unwrap();
    assert_conflicts_report(&one, "two").await;
}

#[tokio::test]
async fn conflict_with_foreign_client_reports_empty_owner() {
    let fixture = Fixture::redis().await;
    let server = fixture.server().unwrap();
    server.cli(&["SET", "lock:job", "c0ffee", "NX", "PX", "60000"]);
    assert_conflicts_report(fixture.manager(), "").await;
    server.cli(&["PERSIST", "lock:job"]);
    let error = fixture.manager().lock("job").wait(ms(50)).acquire().await.unwrap_err();
    let holder = error.holder().unwrap();
    assert_eq!((holder.token(), holder.remaining()), ("c0ffee", Duration::MAX));
}

#[tokio::test]
async fn timed_out_second_waiter_reports_current_holder() {
    each_backend(async |fixture| {
        let locks = fixture.manager();
        let held = locks.lock("job").ttl(TTL).acquire().await.unwrap();
        let mut first = Box::pin(locks.lock("job").ttl(TTL).wait(TTL).acquire());
        poll_until(&mut first, until_waited_for(locks, "job")).await;
        let second = locks.lock("job").ttl(TTL).wait(ms(2_000)).acquire();
        let released = async {
            held.release().await.unwrap();
            first.await.unwrap()
        };
        let (refused, _served) = tokio::join!(second, released);
        assert_reports(&refused.map(drop).unwrap_err(), "one", "behind another");
    })
    .await;
}
