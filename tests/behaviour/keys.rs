//! Keys that are used verbatim, and the length limit.

use std::task::Poll;

use lock_runtime::{Key, LockError, LockManager, distributed_lock};
use lock_tests::common::Count;
use lock_tests::each_backend;

use crate::support::{current_key, errors_under_every_policy};

const RAW: &str = "a b:c/d|e#f{g}%h<i>\u{e4}";

#[tokio::test]
async fn key_expression_is_used_verbatim() {
    #[distributed_lock(key = name, manager = locks)]
    async fn by_str(locks: &LockManager, name: &str) -> Result<String, LockError> {
        Ok(current_key())
    }
    #[distributed_lock(key = name.to_uppercase(), manager = locks)]
    async fn by_string(locks: &LockManager, name: &str) -> Result<String, LockError> {
        Ok(current_key())
    }
    #[distributed_lock(key = Key::from(name), manager = locks)]
    async fn by_key(locks: &LockManager, name: &str) -> Result<String, LockError> {
        Ok(current_key())
    }
    let locks = LockManager::in_memory();
    assert_eq!(by_str(&locks, RAW).await.unwrap(), RAW);
    assert_eq!(by_string(&locks, RAW).await.unwrap(), RAW.to_uppercase());
    assert_eq!(by_key(&locks, RAW).await.unwrap(), RAW);
}

#[tokio::test]
async fn key_parameter_remains_usable_in_body() {
    #[distributed_lock(key = name, manager = locks)]
    async fn kept(locks: &LockManager, name: &str, other: String) -> Result<String, LockError> {
        Ok(format!("{name} {other}"))
    }
    let locks = LockManager::in_memory();
    assert_eq!(kept(&locks, "a", "b".to_owned()).await.unwrap(), "a b");
}

#[tokio::test]
async fn key_passed_to_manager_is_used_verbatim() {
    let locks = LockManager::in_memory();
    for key in [Key::from(RAW), Key::from(RAW.to_owned()), Key::new(RAW).unwrap()] {
        let guard = locks.lock(key).acquire().await.unwrap();
        assert_eq!(guard.lease().key().as_str(), RAW);
        assert_eq!(guard.lease().key().to_string(), RAW);
        guard.release().await.unwrap();
    }
}

#[tokio::test]
async fn from_segments_encodes_and_joins_with_colons() {
    assert_eq!(Key::from_segments(["order", "1:2", "3"]).to_string(), "order:1%3A2:3");
    assert_eq!(Key::from_segments(["order", "1", "2:3"]).to_string(), "order:1:2%3A3");
    assert_eq!(Key::from_segments(["", "a b", ""]).to_string(), ":a%20b:");
    assert_eq!(Key::from_segments([1, 2]).to_string(), "1:2");
    assert_eq!(Key::from_segments(["Größe {1}"]).to_string(), "Größe%20%7B1%7D");
}

#[tokio::test]
async fn key_displays_without_namespace() {
    let builder = LockManager::builder().url("memory://").namespace("shop:");
    let locks = builder.connect().await.unwrap();
    let guard = locks.lock("order:1").acquire().await.unwrap();
    assert_eq!(guard.lease().key().to_string(), "order:1");
}

#[tokio::test]
async fn key_length_is_limited_to_1024_bytes() {
    each_backend(async |fixture| {
        let longest = "k".repeat(1024);
        assert_eq!(Key::new(longest.clone()).unwrap().as_str(), longest);
        let guard = fixture.manager().lock(longest.clone()).acquire().await.unwrap();
        guard.release().await.unwrap();

        let too_long = "k".repeat(1025);
        assert_invalid(Key::new(too_long.clone()).unwrap_err());
        assert_invalid(fixture.manager().lock(too_long.clone()).acquire().await.unwrap_err());
        assert_invalid(fixture.manager().lock(&*too_long).try_acquire().await.unwrap_err());
        assert_invalid(fixture.manager().inspect(too_long.clone()).await.unwrap_err());
        assert_invalid(fixture.manager().force_release(too_long).await.unwrap_err());
    })
    .await;
}

fn assert_invalid(error: LockError) {
    assert!(matches!(error, LockError::InvalidKey { .. }), "{error:?}");
    assert!(
        !error.is_conflict() && !error.is_unavailable() && !error.is_lost(),
        "{error:?}"
    );
}

#[tokio::test]
async fn length_limit_counts_encoded_bytes() {
    #[distributed_lock(key = "k:<value>", manager = locks)]
    async fn of(locks: &LockManager, value: &str) -> Result<usize, LockError> {
        Ok(current_key().len())
    }
    let locks = LockManager::in_memory();
    // 340 colons take 1,020 bytes as %3A; the prefix and two letters bring the key to the limit.
    let full = format!("{}ab", ":".repeat(340));
    assert_eq!(of(&locks, &full).await.unwrap(), 1024);
    assert_invalid(of(&locks, &format!("{full}c")).await.unwrap_err());
    assert_invalid(of(&locks, &":".repeat(341)).await.unwrap_err());
    assert_eq!(of(&locks, &"ä".repeat(511)).await.unwrap(), 1024);
    assert_invalid(of(&locks, &"ä".repeat(512)).await.unwrap_err());
}

#[tokio::test]
async fn length_limit_excludes_namespace() {
    let builder = LockManager::builder().url("memory://").namespace("n".repeat(100));
    let locks = builder.connect().await.unwrap();
    assert!(locks.lock("k".repeat(1024)).try_acquire().await.unwrap().is_some());
}

#[tokio::test]
async fn key_is_evaluated_once_on_first_poll() {
    fn counted(computed: &Count) -> &'static str {
        computed.add();
        "job"
    }
    #[distributed_lock(key = counted(computed), on_conflict = "retry", manager = locks)]
    async fn waits(locks: &LockManager, computed: &Count) -> Result<(), LockError> {
        Ok(())
    }
    each_backend(async |fixture| {
        let holder = fixture.another_manager().lock("job").acquire().await.unwrap();
        let computed = Count::default();
        let mut call = std::pin::pin!(waits(fixture.manager(), &computed));
        assert_eq!(computed.get(), 0, "nothing happens before the first poll");

        let first = futures_util::poll!(call.as_mut());
        assert!(matches!(first, Poll::Pending));
        assert_eq!(computed.get(), 1, "after the first poll");

        holder.release().await.unwrap();
        call.await.unwrap();
        assert_eq!(computed.get(), 1, "after waiting");
    })
    .await;
}

#[tokio::test]
async fn overlong_key_error_truncates_key() {
    let error = Key::new("k".repeat(100_000)).unwrap_err();
    let text = error.to_string();
    assert!(text.len() < 2_000, "{} bytes of text", text.len());
    assert!(text.contains("1024") || text.contains("1,024"), "{text}");
    assert!(text.contains("100000") || text.contains("100,000"), "{text}");
}

#[test]
fn key_and_fence_convert_for_serde_and_sql() {
    use lock_runtime::{Fence, Key};

    let pair = ("order:1".parse::<Key>().unwrap(), Fence::from(7));
    let json = serde_json::to_string(&pair).unwrap();
    assert_eq!((&*json, i64::from(pair.1)), (r#"["order:1",7]"#, 7));
    assert_eq!(serde_json::from_str::<(Key, Fence)>(&json).unwrap(), pair);
    assert!("".parse::<Key>().is_err() && serde_json::from_str::<Key>(r#""""#).is_err());
}

#[tokio::test]
async fn overlong_key_fails_under_every_policy() {
    let errors = errors_under_every_policy(&LockManager::in_memory(), &"x".repeat(1025)).await;
    errors.into_iter().for_each(assert_invalid);
}
