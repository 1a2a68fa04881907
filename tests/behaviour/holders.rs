//! Who holds which lock, and since when.

use std::time::{Duration, SystemTime};

use futures_util::TryStreamExt as _;
use futures_util::future::{join_all, try_join_all};
use lock_runtime::{Holder, LockError, LockGuard, LockManager, LockRequest, distributed_lock};
use lock_tests::common::{Gate, ms};
use lock_tests::{TIMEOUT, eventually};

use crate::each_backend_or_store;

/// The holders of all locks with this prefix, sorted by key.
pub(crate) async fn holders(locks: &LockManager, prefix: &str) -> Vec<Holder> {
    let mut holders: Vec<Holder> = locks.holders(prefix).try_collect().await.unwrap();
    holders.sort_by(|one, other| one.key().cmp(other.key()));
    holders
}

async fn keys(locks: &LockManager, prefix: &str) -> Vec<String> {
    let keys = holders(locks, prefix).await.into_iter();
    keys.map(|holder| holder.key().to_string()).collect()
}

#[tokio::test]
async fn holders_lists_each_lock_with_prefix_once() {
    each_backend_or_store(async |fixture| {
        let locks = fixture.manager();
        let mut guards = Vec::new();
        for numbers in Vec::from_iter(0..1_234).chunks(50) {
            let requests = numbers
                .iter()
                .map(|number| locks.lock(format!("order:{number:04}")).ttl(ms(600_000)));
            guards.extend(try_join_all(requests.map(LockRequest::acquire)).await.unwrap());
        }
        for other in ["order", "orders:1", "o*:1", "[o]:1", "order:\\:?"] {
            guards.push(locks.lock(other).acquire().await.unwrap());
        }
        let of_another_namespace = fixture.builder().namespace("lock:order:x").connect().await.unwrap();
        let guard = of_another_namespace.lock("job").acquire().await.unwrap();
        guard.release().await.unwrap();

        let listed = keys(fixture.another_manager(), "order:").await;
        let numbered = (0..1_234).map(|number| format!("order:{number:04}"));
        assert_eq!(listed, numbered.chain(["order:\\:?".to_owned()]).collect::<Vec<_>>());
        // These characters are special in Redis glob patterns.
        for key in ["o*:1", "[o]:1", "order:\\:?"] {
            assert_eq!(keys(locks, key).await, [key]);
        }
        assert_eq!(keys(locks, "").await.len(), guards.len());
        while !guards.is_empty() {
            // On a slow disk, a release may time out, and is then retried.
            join_all(guards.drain(..guards.len().min(50)).map(LockGuard::release)).await;
        }
        eventually("no lock is listed", TIMEOUT, async || keys(locks, "").await.is_empty()).await;
    })
    .await;
}

#[tokio::test]
async fn holder_reports_function_owner_and_start_time() {
    #[distributed_lock(key = "order:<id>", manager = locks)]
    async fn ship(locks: &LockManager, id: u32, gate: &Gate) -> Result<(), LockError> {
        gate.pass().await;
        Ok(())
    }
    each_backend_or_store(async |fixture| {
        let (locks, gate, before) = (fixture.manager(), Gate::default(), SystemTime::now());
        let check = async {
            gate.entered().await;
            let [holder] = &holders(fixture.another_manager(), "").await[..] else {
                panic!("one lock is held");
            };
            assert_eq!((holder.key().as_str(), holder.owner()), ("order:7", "one"));
            assert_eq!(holder.function(), "behaviour::holders::ship");
            // The server stores whole milliseconds.
            let since = holder.since().unwrap() + ms(1);
            assert!(since >= before && since <= SystemTime::now() + ms(1), "{since:?}");
            assert_eq!((holder.fence(), holder.waiters()), (None, 0));
            let inspected = fixture.another_manager().inspect("order:7").await.unwrap().unwrap();
            assert_eq!((inspected.token(), inspected.since()), (holder.token(), holder.since()));
            gate.open();
        };
        let (shipped, ()) = tokio::join!(ship(locks, 7, &gate), check);
        shipped.unwrap();
    })
    .await;
}

#[tokio::test]
async fn holder_reports_request_name_or_else_source_file() {
    each_backend_or_store(async |fixture| {
        let locks = fixture.manager();
        let _named = locks.lock("a").name("projector").acquire().await.unwrap();
        let _unnamed = locks.lock("b").acquire().await.unwrap();
        let holders = holders(locks, "").await;
        assert_eq!(holders[0].function(), "projector");
        assert!(holders[1].function().ends_with("behaviour/holders.rs"), "{holders:?}");
    })
    .await;
}

#[tokio::test]
async fn holder_shows_fencing_token_only_to_own_manager() {
    each_backend_or_store(async |fixture| {
        let locks = fixture.manager();
        let guard = locks.lock("job").acquire().await.unwrap();
        assert_eq!(holders(locks, "job").await[0].fence(), Some(guard.fence()));
        assert_eq!(
            locks.inspect("job").await.unwrap().unwrap().fence(),
            Some(guard.fence())
        );
        assert_eq!(holders(fixture.another_manager(), "job").await[0].fence(), None);
    })
    .await;
}

#[tokio::test]
async fn holders_fails_after_shutdown() {
    each_backend_or_store(async |fixture| {
        fixture.manager().shutdown(Duration::ZERO).await;
        let error = fixture.manager().holders("").next().await.unwrap().unwrap_err();
        assert!(matches!(error, LockError::ShutDown { .. }), "{error:?}");
    })
    .await;
}
