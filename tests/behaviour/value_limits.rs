//! Results, arguments and fingerprints that are too large, or nested too deeply.

use std::error::Error as _;

use lock_runtime::jobs::Outcome;
use lock_runtime::{LockError, LockManager, distributed_lock};
use lock_tests::common::{BELOW_DEFAULT_WAIT, LONG, held};
use lock_tests::{Fixture, RedisServer, within};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize, Serializer};
use serde_json::Value;

const MIB: usize = 1 << 20;
const MAX_LEVELS: usize = 127;
/// Without a limit, this overflows the stack.
const VERY_DEEP: usize = 4_000;

fn nested(levels: usize) -> Value {
    (0..levels).fold(Value::Null, |inner, _| Value::Array(vec![inner]))
}

/// Returns what a second call gets after a first one has returned `value`.
async fn repeat<T: Serialize + DeserializeOwned>(locks: &LockManager, value: T) -> Result<T, LockError> {
    locks.forget("value").await.unwrap();
    let first = locks
        .lock("value")
        .fingerprint(())
        .run_once(LONG, async { Ok::<_, ()>(value) });
    assert!(first.await.unwrap().is_ok());
    assert!(!held(locks, "value").await);
    let second = locks
        .lock("value")
        .fingerprint(())
        .run_once(LONG, async { Err("it ran again") });
    second.await.map(Result::unwrap)
}

#[track_caller]
fn assert_not_stored<T>(repeat: Result<T, LockError>, cause: &str) {
    let error = repeat.err().expect("the value was stored");
    assert!(matches!(error, LockError::UnreadableResult { .. }), "{error}");
    let source = error.source().unwrap().to_string();
    assert!(source.contains(cause), "{source}");
    assert!(error.to_string().contains(cause), "{error}");
}

#[tokio::test]
async fn result_that_is_too_deep_is_not_stored() {
    let locks = &LockManager::in_memory();
    assert_eq!(repeat(locks, nested(MAX_LEVELS)).await.unwrap(), nested(MAX_LEVELS));
    for levels in [MAX_LEVELS + 1, VERY_DEEP] {
        assert_not_stored(repeat(locks, nested(levels)).await, "127 levels");
    }
}

#[tokio::test]
async fn options_and_newtypes_are_no_levels_but_are_limited_too() {
    #[derive(Serialize, Deserialize)]
    struct Link(Option<Box<Node>>);
    #[derive(Serialize, Deserialize)]
    struct Node {
        next: Link,
    }
    #[derive(Serialize, Deserialize)]
    struct Chain(Option<Box<Chain>>);

    let locks = &LockManager::in_memory();
    let list = (0..MAX_LEVELS).fold(Link(None), |next, _| Link(Some(Box::new(Node { next }))));
    repeat(locks, list).await.unwrap();
    let chain = (0..VERY_DEEP).fold(Chain(None), |inner, _| Chain(Some(Box::new(inner))));
    assert_not_stored(repeat(locks, chain).await, "127 levels");
}

#[tokio::test]
async fn deep_result_with_nan_names_both_causes_and_is_stored_once_it_is_flat() {
    #[derive(Serialize, Deserialize)]
    struct Node {
        weight: f64,
        next: Option<Box<Node>>,
    }

    let locks = &LockManager::in_memory();
    let node = |next| Some(Box::new(Node { weight: f64::NAN, next }));
    for levels in [65, MAX_LEVELS] {
        let list = (0..levels).fold(None, |next, _| node(next));
        assert_not_stored(repeat(locks, list).await, "such as NaN; flatten it");
    }
    let flat = repeat(locks, vec![f64::NAN; MAX_LEVELS]).await.unwrap();
    assert!(flat[MAX_LEVELS - 1].is_nan());
}

#[tokio::test]
async fn fingerprint_that_is_too_deep_is_refused() {
    let locks = &LockManager::in_memory();
    let call = |levels| {
        let request = locks.lock("value").fingerprint(nested(levels));
        request.run_once(LONG, async { Ok::<_, ()>(()) })
    };
    for levels in [MAX_LEVELS + 1, VERY_DEEP] {
        let error = call(levels).await.unwrap_err();
        assert!(matches!(error, LockError::InvalidOption { .. }), "{error}");
        assert!(error.to_string().contains("127 levels"), "{error}");
    }
    call(MAX_LEVELS).await.unwrap().unwrap();
}

#[distributed_lock(key = "import", on_conflict = "queue", manager = locks)]
async fn import(#[state] locks: &LockManager, document: Value) -> Result<Outcome<()>, LockError> {
    drop(document);
    Ok(Outcome::Done(()))
}

#[tokio::test]
async fn argument_that_is_too_deep_is_refused() {
    let locks = &LockManager::in_memory();
    let _held = locks.lock("import").acquire().await.unwrap();
    for levels in [MAX_LEVELS + 1, VERY_DEEP] {
        let error = import(locks, nested(levels)).await.unwrap_err();
        assert!(matches!(error, LockError::Unstorable { .. }), "{error}");
        assert!(error.source().unwrap().to_string().contains("127 levels"));
        assert!(error.to_string().contains("flatten it"), "{error}");
    }
    let outcome = import(locks, nested(MAX_LEVELS)).await.unwrap();
    assert!(matches!(outcome, Outcome::Queued(_)), "{outcome:?}");
}

#[tokio::test]
async fn result_above_16_mib_is_not_stored() {
    let locks = &LockManager::in_memory();
    // JSON adds two quotes.
    let text = |bytes: usize| "x".repeat(bytes - 2);
    assert_eq!(repeat(locks, text(16 * MIB)).await.unwrap().len(), 16 * MIB - 2);
    assert_not_stored(repeat(locks, text(16 * MIB + 1)).await, "16 MiB");
}

#[tokio::test]
async fn huge_result_is_not_serialized_to_its_end() {
    #[derive(Deserialize)]
    struct Huge;
    impl Serialize for Huge {
        fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
            let part = "x".repeat(MIB);
            serializer.collect_seq((0..280).map(|index| {
                assert!(index < 20, "the limit was passed long ago");
                &part
            }))
        }
    }
    assert_not_stored(repeat(Fixture::postgres().await.manager(), Huge).await, "16 MiB");
}

#[tokio::test]
async fn result_above_limit_of_redis_is_not_stored() {
    for limit in ["proto-max-bulk-len", "client-query-buffer-limit"] {
        let server = RedisServer::start_with(|config| _ = config.set(limit, "1mb"));
        let locks = &LockManager::connect(server.url()).await.unwrap();
        let other = locks.lock("other").acquire().await.unwrap();
        let refused = within(BELOW_DEFAULT_WAIT, "both calls", repeat(locks, "x".repeat(2 * MIB))).await;
        assert_not_stored(refused, limit);
        repeat(locks, "x".repeat(MIB - 20_000)).await.unwrap();
        other.release().await.unwrap();
    }
}

#[tokio::test]
async fn huge_argument_is_not_serialized_to_its_end() {
    #[derive(Deserialize)]
    struct Numbers(usize);
    impl Serialize for Numbers {
        fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
            let numbers = (0..20_000_000).inspect(|index| assert!(*index < self.0, "the limit was passed long ago"));
            serializer.collect_seq(numbers)
        }
    }
    #[distributed_lock(key = "sum", on_conflict = "queue")]
    async fn sum(_numbers: Numbers) -> Result<(), LockError> {
        Ok(())
    }

    let fixture = Fixture::postgres().await;
    for max_bytes in [1_000, MIB] {
        let locks = fixture.builder().max_job_size(max_bytes).connect().await.unwrap();
        let call = || sum(Numbers(max_bytes));
        let enqueued = locks.queue().enqueue(call()).await.unwrap_err();
        let _default = locks.set_default();
        let prepared = lock_runtime::jobs::PreparedJob::new(call()).unwrap_err();
        let guard = locks.lock("sum").acquire().await.unwrap();
        for error in [enqueued, prepared, call().await.unwrap_err()] {
            let is_too_large =
                matches!(error, LockError::JobTooLarge { bytes, limit, .. } if limit == max_bytes && bytes > limit);
            assert!(is_too_large, "{error}");
        }
        guard.release().await.unwrap();
    }
}

#[tokio::test]
async fn job_may_be_as_large_as_its_own_manager_allows() {
    let small = LockManager::in_memory();
    let _default = small.set_default();
    let locks = LockManager::builder().url("memory://").max_job_size(3 * MIB);
    let locks = &locks.connect().await.unwrap();
    let document = || Value::from("x".repeat(2 * MIB));
    locks.queue().enqueue(import(locks, document())).await.unwrap();
    assert!(matches!(import(locks, document()).await, Ok(Outcome::Queued(_))));
}
