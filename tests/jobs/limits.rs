//! A job that exceeds a limit or cannot be stored causes a clear error, and its body does not run.

use lock_runtime::jobs::Outcome;
use lock_runtime::{LockError, LockManager};
use lock_tests::{Fixture, RedlockGroup, each_backend};

use crate::functions::{Unserializable, ship, ship_traced, ship_unserializable, ship_weight};
use crate::payload::PAYLOADS;
use crate::support::{Action, Shop, ShopError, counts, fail, hold, id_of, key, until_dead, until_done};

/// Extracts the `LockError` from the result of an annotated function.
fn lock_error(result: Result<Outcome<u64>, ShopError>) -> LockError {
    match result {
        Err(ShopError::Lock(error)) => error,
        other => panic!("not a lock error: {other:?}"),
    }
}

async fn ship_named(shop: &Shop, order: u64, length: usize) -> Result<Outcome<u64>, ShopError> {
    ship(shop, order, "x".repeat(length), Action::Succeed).await
}

fn assert_uncategorized(error: &LockError) {
    assert!(
        !error.is_conflict() && !error.is_unavailable() && !error.is_lost() && !error.is_reentered(),
        "{error:?}"
    );
    assert_eq!(error.key().unwrap().as_str(), key(7));
}

#[tokio::test]
async fn oversized_job_is_rejected_with_limit_and_setting() {
    each_backend(async |fixture| {
        let locks = fixture.builder().max_job_size(2_000).connect().await.unwrap();
        let (shop, _held) = (Shop::new(&locks), hold(fixture.another_manager(), 7).await);
        let error = lock_error(ship_named(&shop, 7, 2_000).await);
        let LockError::JobTooLarge { bytes, limit, .. } = &error else {
            panic!("{error:?}");
        };
        assert_eq!(*limit, 2_000);
        assert!((2_000..2_300).contains(bytes), "{bytes}");
        let text = error.to_string();
        for part in ["order:7", "2000", "max_job_size"] {
            assert!(text.contains(part), "{part} is missing: {text}");
        }
        assert_uncategorized(&error);
        assert_eq!(counts(&locks).await, [0; 4]);
        assert_eq!(shop.started(), [""; 0]);
        id_of(ship_named(&shop, 7, 1_500).await);
    })
    .await;
}

#[tokio::test]
async fn default_size_limit_is_one_mebibyte() {
    each_backend(async |fixture| {
        let (shop, _held) = (Shop::new(fixture.manager()), hold(fixture.another_manager(), 7).await);
        let error = lock_error(ship_named(&shop, 7, 1024 * 1024).await);
        assert!(
            matches!(error, LockError::JobTooLarge { limit: 1_048_576, .. }),
            "{error:?}"
        );
        ship_named(&shop, 7, 1024 * 1024 - 500).await.unwrap();
        assert_eq!(counts(fixture.manager()).await, [1, 0, 0, 0]);
    })
    .await;
}

#[tokio::test]
async fn direct_call_accepts_oversized_and_unserializable_arguments() {
    each_backend(async |fixture| {
        let locks = fixture.builder().max_job_size(100).connect().await.unwrap();
        let shop = Shop::new(&locks);
        assert_eq!(ship_named(&shop, 7, 2_000).await.unwrap(), Outcome::Done(7));
        assert_eq!(
            ship_unserializable(&shop, 7, Unserializable).await.unwrap(),
            Outcome::Done(7)
        );
    })
    .await;
}

#[tokio::test]
async fn full_queue_rejects_jobs_until_one_is_removed() {
    each_backend(async |fixture| {
        let locks = fixture.builder().max_jobs(2).connect().await.unwrap();
        let (shop, _held) = (Shop::new(&locks), hold(fixture.another_manager(), 7).await);
        let first = shop.enqueue(7, "one", Action::Succeed).await;
        shop.enqueue(7, "two", Action::Succeed).await;
        let error = lock_error(ship(&shop, 7, "three".into(), Action::Succeed).await);
        assert!(matches!(error, LockError::QueueFull { stored: 2, .. }), "{error:?}");
        let text = error.to_string();
        for part in ["order:7", "2 jobs", "workers", "max_jobs"] {
            assert!(text.contains(part), "{part} is missing: {text}");
        }
        assert_uncategorized(&error);
        assert_eq!(counts(&locks).await, [2, 0, 0, 0]);
        assert_eq!(shop.started(), [""; 0]);

        locks.queue().cancel(first).await.unwrap();
        shop.enqueue(7, "three", Action::Succeed).await;
        lock_error(ship(&shop, 7, "four".into(), Action::Succeed).await);
    })
    .await;
}

#[tokio::test]
async fn dead_letters_do_not_count_toward_max_jobs() {
    each_backend(async |fixture| {
        let locks = fixture.builder().max_jobs(1).connect().await.unwrap();
        let shop = Shop::new(&locks);
        let worker = shop.work(&locks);
        for name in ["one", "two", "three"] {
            let job_id = shop.enqueue_free(7, name, fail()).await;
            until_dead(&locks, job_id).await;
        }
        let _held = hold(fixture.another_manager(), 7).await;
        shop.enqueue(7, "four", Action::Succeed).await;
        lock_error(ship(&shop, 7, "five".into(), Action::Succeed).await);
        worker.stop().await;
    })
    .await;
}

#[tokio::test]
async fn error_names_unserializable_argument() {
    each_backend(async |fixture| {
        let (shop, _held) = (Shop::new(fixture.manager()), hold(fixture.another_manager(), 7).await);
        let error = lock_error(ship_unserializable(&shop, 7, Unserializable).await);
        assert!(
            matches!(error, LockError::Unstorable { argument: "wish", .. }),
            "{error:?}"
        );
        let text = error.to_string();
        for part in ["order:7", "`wish`"] {
            assert!(text.contains(part), "{part} is missing: {text}");
        }
        let source = std::error::Error::source(&error).unwrap().to_string();
        assert!(source.contains("`Serialize` has failed"), "{source}");
        assert_uncategorized(&error);
        assert_eq!(counts(fixture.manager()).await, [0; 4]);
        assert_eq!(shop.started(), [""; 0]);
    })
    .await;
}

#[tokio::test]
async fn redlock_rejects_jobs_as_unsupported() {
    let group = RedlockGroup::start(3);
    let locks = LockManager::connect(&group.url()).await.unwrap();
    let shop = Shop::new(&locks);
    let _held = hold(&locks, 7).await;
    let error = lock_error(ship(&shop, 7, "never".into(), Action::Succeed).await);
    assert!(matches!(error, LockError::Unsupported { .. }), "{error:?}");
    assert_eq!(error.key().unwrap().as_str(), key(7));
    assert!(error.to_string().contains("redis://"), "{error}");
    assert_eq!(shop.started(), [""; 0]);

    let error = locks.queue().counts().await.unwrap_err();
    assert!(matches!(error, LockError::Unsupported { .. }), "{error:?}");
    let error = shop.worker(&locks).run_until(std::future::pending::<()>()).await;
    assert!(matches!(error, Err(LockError::Unsupported { .. })), "{error:?}");
}

#[tokio::test]
async fn nan_and_infinity_arguments_round_trip() {
    each_backend(async |fixture| {
        let (shop, guard) = (Shop::new(fixture.manager()), hold(fixture.another_manager(), 7).await);
        let mut last = None;
        for weight in [1.5, f64::NAN, f64::INFINITY] {
            last = ship_weight(&shop, 7, weight).await.unwrap().id();
        }
        guard.release().await.unwrap();
        let worker = shop.work(fixture.manager());
        until_done(fixture.manager(), last.unwrap()).await;
        assert_eq!(shop.finished(), ["1.5 kg", "NaN kg", "inf kg"]);
        worker.stop().await;
    })
    .await;
}

#[tokio::test]
async fn invalid_key_fails_without_enqueuing() {
    each_backend(async |fixture| {
        let shop = Shop::new(fixture.manager());
        let error = lock_error(ship_traced(&shop, "x".repeat(2_000), Action::Succeed).await);
        assert!(matches!(error, LockError::InvalidKey { .. }), "{error:?}");
        assert_eq!(counts(fixture.manager()).await, [0; 4]);
        assert_eq!(shop.started(), [""; 0]);
    })
    .await;
}

#[tokio::test]
async fn key_of_wrong_redis_type_fails_without_enqueuing() {
    let fixture = Fixture::redis().await;
    let shop = Shop::new(fixture.manager());
    fixture.server().unwrap().cli(&["LPUSH", "lock:order:7", "a", "list"]);
    let error = lock_error(ship(&shop, 7, "never".into(), Action::Succeed).await);
    assert!(matches!(error, LockError::WrongType { .. }), "{error:?}");
    assert_eq!(counts(fixture.manager()).await, [0; 4]);
    assert_eq!(shop.started(), [""; 0]);
}

#[tokio::test]
async fn foreign_value_at_queue_key_is_reported_and_kept() {
    let fixture = Fixture::redis().await;
    let server = fixture.server().unwrap();
    let (shop, _held) = (Shop::new(fixture.manager()), hold(fixture.another_manager(), 7).await);
    server.cli(&["SET", PAYLOADS, "somebody else's"]);
    let error = lock_error(ship(&shop, 7, "never".into(), Action::Succeed).await);
    assert!(!error.is_conflict(), "{error:?}");
    assert!(
        error.to_string().contains("lock:distributed-lock:{queue:lock:}"),
        "{error}"
    );
    assert_eq!(server.get(PAYLOADS).as_deref(), Some("somebody else's"));
}
