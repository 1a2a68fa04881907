//! The messages and accessors of `LockError`, and its conversion to other error types.

use std::time::Duration;

use lock_runtime::jobs::Outcome;
use lock_runtime::{Key, LockError, LockManager, LostReason, distributed_lock};
use lock_tests::Fixture;
use lock_tests::common::{LONG, ms, soon};
use serde_json::Value;

#[tokio::test]
async fn conflict_message_names_key() {
    let fixture = Fixture::memory().await;
    let _held = fixture.another_manager().lock("job:a b").acquire().await.unwrap();
    let request = fixture.manager().lock("job:a b").wait(Duration::ZERO);
    let error = request.acquire().await.unwrap_err();
    assert_helpful(&error, "job:a b");
}

/// Asserts that the message contains `names` and is a full sentence.
fn assert_helpful(error: &LockError, names: &str) {
    let text = error.to_string();
    assert!(text.contains(names), "{names} is missing: {text}");
    assert!(text.split_whitespace().count() >= 6, "{text}");
}

#[tokio::test(start_paused = true)]
async fn lost_message_names_key_and_reason() {
    let locks = LockManager::in_memory();
    let lock = locks.lock("job:7").ttl(ms(1000)).never_renew();
    let error = soon("it expires", lock.run(std::future::pending::<()>()))
        .await
        .unwrap_err();
    assert_helpful(&error, "job:7");
    let cause = LostReason::Expired.to_string();
    assert!(error.to_string().contains(&cause), "{error}");
}

#[tokio::test]
async fn reentered_message_names_key_and_option() {
    let locks = LockManager::in_memory();
    let body = async { locks.lock("job:7").acquire().await.map(|_| ()).unwrap_err() };
    let error = locks.lock("job:7").run(body).await.unwrap();
    assert_helpful(&error, "job:7");
    assert!(error.to_string().contains("reentrant"), "{error}");
}

#[tokio::test]
async fn shut_down_message_names_key() {
    let locks = LockManager::in_memory();
    locks.shutdown(Duration::ZERO).await;
    let error = locks.lock("job:7").acquire().await.unwrap_err();
    assert_helpful(&error, "job:7");
    assert_eq!(error.key().unwrap().as_str(), "job:7");
}

#[tokio::test]
async fn invalid_option_message_names_option() {
    let locks = LockManager::in_memory();
    let error = locks.lock("job:7").ttl(ms(10)).acquire().await.unwrap_err();
    let text = error.to_string();
    assert!(text.contains("ttl") && text.contains("100"), "{text}");
    let request = locks.lock("job:7").ttl(ms(1000)).renew_every(ms(900));
    let error = request.acquire().await.unwrap_err();
    assert!(error.to_string().contains("renew"), "{error}");
}

#[tokio::test]
async fn wrong_type_message_names_key() {
    let fixture = Fixture::redis().await;
    fixture.server().unwrap().cli(&["RPUSH", "lock:job:\n7", "a"]);
    let error = fixture.manager().lock("job:\n7").acquire().await.unwrap_err();
    assert_helpful(&error, r"job:\n7");
}

#[tokio::test(start_paused = true)]
async fn control_characters_of_key_are_escaped_in_messages() {
    const RAW: &str = "注文 a\n\u{1b}[2J\u{202e}";
    let locks = LockManager::in_memory();
    let lock = || locks.lock(RAW).wait(Duration::ZERO);
    let mut errors = vec![
        Key::new(RAW.repeat(100)).unwrap_err(),
        lock().ttl(ms(1)).acquire().await.unwrap_err(),
        lock().run(async { lock().acquire().await.unwrap_err() }).await.unwrap(),
        lock()
            .never_renew()
            .run(std::future::pending::<()>())
            .await
            .unwrap_err(),
    ];

    let other = locks.lock("other").acquire().await.unwrap();
    let nested = async { locks.lock("other").wait(Duration::ZERO).acquire().await.unwrap_err() };
    errors.push(lock().run(nested).await.unwrap());
    other.release().await.unwrap();
    let held = lock().acquire().await.unwrap();
    errors.push(lock().acquire().await.unwrap_err());
    assert_eq!(held.lease().key().to_string(), RAW);
    held.release().await.unwrap();

    let pay = |cents: u8| lock().fingerprint(cents).run_once(LONG, async { Ok::<_, ()>(1) });
    pay(1).await.unwrap().unwrap();
    errors.push(pay(2).await.unwrap_err());
    errors.push(
        lock()
            .fingerprint(())
            .run_once(LONG, async { Ok::<_, ()>(true) })
            .await
            .unwrap_err(),
    );
    locks.shutdown(Duration::ZERO).await;
    errors.push(lock().acquire().await.unwrap_err());

    for error in errors {
        let text = error.to_string();
        assert!(text.contains(r"`注文 a\n\u{1b}[2J\u{202e}"), "{text:?}");
        assert!(!text.contains(char::is_control), "{text:?}");
    }
}

#[distributed_lock(key = raw.clone(), on_conflict = "queue", manager = locks)]
async fn store(#[state] locks: &LockManager, raw: String, document: Value) -> Result<Outcome<()>, LockError> {
    drop((raw, document));
    Ok(Outcome::Done(()))
}

#[tokio::test]
async fn control_characters_of_key_are_escaped_in_refusals_of_jobs() {
    const RAW: &str = "a\n\u{1b}[2J";
    let builder = LockManager::builder().url("memory://").max_jobs(1);
    let locks = builder.connect().await.unwrap();
    let enqueue = |document| locks.queue().enqueue(store(&locks, RAW.to_owned(), document));
    enqueue(Value::Null).await.unwrap();
    let too_deep = (0..200).fold(Value::Null, |inner, _| Value::Array(vec![inner]));
    for (document, cause) in [
        (Value::Null, "the queue is full"),
        (Value::from("x".repeat(1 << 20)), "too large"),
        (too_deep, "round-trip"),
    ] {
        let text = enqueue(document).await.unwrap_err().to_string();
        assert!(text.contains(cause) && text.contains(r"`a\n\u{1b}[2J`"), "{text:?}");
    }
    // This worker lacks the job's state.
    let report = locks.worker().run_until_idle().await.unwrap();
    let text = report.failures()[0].to_string();
    assert!(text.contains(r"`a\n\u{1b}[2J`"), "{text:?}");
}

#[tokio::test]
async fn overlong_key_returns_invalid_key() {
    let error = Key::new("k".repeat(1025)).unwrap_err();
    assert!(matches!(error, LockError::InvalidKey { .. }), "{error:?}");
    assert!(error.to_string().split_whitespace().count() >= 6, "{error}");
}

#[test]
fn lock_error_is_clone_send_sync_and_boxable() {
    fn fits<E: Clone + std::error::Error + Send + Sync + 'static>() {}
    fits::<LockError>();
    let boxed: Box<dyn std::error::Error + Send + Sync> = Key::new("k".repeat(2000)).unwrap_err().into();
    assert!(boxed.downcast_ref::<LockError>().is_some());
}

#[tokio::test]
async fn url_error_has_no_key_or_lost_reason() {
    let error = LockManager::connect("nonsense://").await.unwrap_err();
    assert!(error.key().is_none());
    assert!(error.lost_reason().is_none());
}

/// Users cannot implement `From<LockError>` for error types of other crates.
mod foreign_error_types {
    use super::*;
    use std::io;

    fn refuse(error: LockError) -> io::Error {
        io::Error::new(io::ErrorKind::WouldBlock, error)
    }

    #[distributed_lock(key = "job", error = refuse, manager = locks)]
    async fn by_function(locks: &LockManager) -> io::Result<u8> {
        Ok(1)
    }

    #[distributed_lock(key = "job", error = |error| error.to_string(), manager = locks)]
    async fn by_closure(locks: &LockManager) -> Result<impl Copy + PartialEq<u8> + std::fmt::Debug, String> {
        Ok(1)
    }

    #[distributed_lock(key = key, on_conflict = "skip", error = |error| error.to_string(), manager = locks)]
    async fn skips(locks: &LockManager, key: &str) -> Result<Option<u8>, String> {
        Ok(Some(key.len() as u8))
    }

    #[distributed_lock(key = key.clone(), on_conflict = "queue", error = |error| error.to_string(), manager = locks)]
    async fn queues(#[state] locks: &LockManager, key: String) -> Result<(), String> {
        Ok(())
    }

    #[distributed_lock(
        key = "other", ttl = "100ms", renew = false, error = |error| error.is_lost().to_string(), manager = locks
    )]
    async fn loses(locks: &LockManager) -> Result<(), String> {
        std::future::pending().await
    }

    #[tokio::test]
    async fn error_option_converts_lock_error() {
        let locks = LockManager::in_memory();
        assert_eq!(by_function(&locks).await.unwrap(), 1);
        assert_eq!(by_closure(&locks).await.unwrap(), 1);
        let guard = locks.lock("job").acquire().await.unwrap();
        let error = by_function(&locks).await.unwrap_err();
        let inner = error.into_inner().unwrap().downcast::<LockError>().unwrap();
        assert!(inner.is_conflict(), "{inner:?}");
        let text = by_closure(&locks).await.err().unwrap();
        assert!(text.contains("`job` is held"), "{text}");
        assert_eq!(skips(&locks, "job").await, Ok(None));
        assert_eq!(queues(&locks, "job".into()).await, Ok(()));
        guard.release().await.unwrap();
        for error in [
            skips(&locks, "").await.unwrap_err(),
            queues(&locks, String::new()).await.unwrap_err(),
        ] {
            assert!(error.contains("invalid lock key"), "{error}");
        }
        assert_eq!(loses(&locks).await, Err("true".to_owned()));
    }
}

#[test]
fn conflict_lost_and_unavailable_errors_have_public_constructors() {
    let (conflict, lost) = (
        LockError::conflict("a"),
        LockError::lost("a", lock_runtime::LostReason::Taken),
    );
    assert!(conflict.is_conflict() && lost.is_lost() && LockError::unavailable("down").is_unavailable());
    assert_eq!([conflict.key(), lost.key()], [Some(&"a".into()); 2]);
}

#[tokio::test]
async fn call_without_permit_is_429() {
    lock_tests::each_backend(async |fixture| {
        let request = |wait| {
            fixture
                .manager()
                .lock("exports")
                .wait(std::time::Duration::from_millis(wait))
        };
        let _permit = fixture
            .another_manager()
            .lock("exports")
            .permits(1)
            .acquire()
            .await
            .unwrap();
        for wait in [0, 50] {
            let error = request(wait).permits(1).acquire().await.unwrap_err();
            assert!(error.is_conflict() && error.retry_after().is_some());
            assert_eq!(error.http_status(), 429);
        }
        let once = request(0)
            .permits(1)
            .fingerprint(())
            .run_once(lock_tests::TIMEOUT, async { Ok::<_, LockError>(()) });
        assert_eq!(once.await.unwrap_err().http_status(), 429);
        assert_eq!(request(0).acquire().await.unwrap_err().http_status(), 409);
    })
    .await;
}

/// Redlock has no semaphores, so it takes one permit as an exclusive lock.
#[tokio::test]
async fn call_without_permit_is_429_on_redlock() {
    let fixture = Fixture::remote(lock_tests::Topology::Redlock, ms(1)).await;
    let _held = fixture.another_manager().lock("exports").acquire().await.unwrap();
    let request = fixture.manager().lock("exports").permits(1).wait(Duration::ZERO);
    assert_eq!(request.acquire().await.unwrap_err().http_status(), 429);
}

#[test]
fn url_of_other_store_points_to_stores() {
    for url in ["etcd://127.0.0.1:2379", "mysql://db/shop"] {
        let error = lock_runtime::LockManager::connect_lazy(url).unwrap_err().to_string();
        assert!(error.contains("`lock-etcd`") && error.contains("your own"), "{error}");
    }
}
