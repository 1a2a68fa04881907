//! `keys` and `permits` whose values are only known at run time, with the other options.

use std::time::Duration;

use lock_runtime::{Key, Lease, LockError, LockManager, LostReason, current, distributed_lock};
use lock_tests::{drop_at_each_await, each_backend, each_topology, poll_until, until_waited_for};

use crate::support::{Gate, SOON, held, lease_here, ms, soon};

const LONG: Duration = Duration::from_secs(600);

#[distributed_lock(keys = keys, manager = locks)]
async fn fail(locks: &LockManager, keys: &[&str]) -> Result<Option<Lease>, LockError> {
    tokio::task::yield_now().await;
    Ok(current())
}

#[distributed_lock(keys = keys, manager = locks, on_conflict = "retry", wait = 2 * SOON)]
async fn retry(locks: &LockManager, keys: Vec<String>) -> Result<usize, LockError> {
    Ok(lease_here().keys().len())
}

#[distributed_lock(keys = keys, manager = locks, on_conflict = "skip", hold_at_least = LONG)]
async fn skip(locks: &LockManager, keys: &[&str]) -> Result<Option<()>, LockError> {
    Ok(Some(()))
}

#[distributed_lock(keys = keys, manager = locks, reentrant)]
async fn reenter(locks: &LockManager, keys: &[&str]) -> Result<Lease, LockError> {
    Ok(lease_here())
}

#[distributed_lock(keys = keys, manager = locks, shared)]
async fn read(locks: &LockManager, keys: &[&str]) -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(keys = keys, manager = locks, permits = limit)]
async fn enter(locks: &LockManager, keys: &[&str], limit: u32) -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(keys = keys, manager = locks, renew = "50ms", compensate = undo(keys, reason))]
async fn compensated(locks: &LockManager, keys: Vec<Key>, gate: &Gate) -> Result<Vec<Key>, LockError> {
    gate.pass().await;
    Ok(Vec::new())
}

async fn undo(keys: Vec<Key>, _: LostReason) -> Result<Vec<Key>, LockError> {
    Ok(keys)
}

fn numbered(count: usize) -> Vec<String> {
    (0..count).map(|number| format!("k:{number}")).collect()
}

#[tokio::test]
async fn a_call_gets_all_keys_of_its_list_or_none() {
    each_backend(async |fixture| {
        let (one, two) = (fixture.manager(), fixture.another_manager());
        let guard = two.lock("k:1").acquire().await.unwrap();
        let conflict = fail(one, &["k:0", "k:1", "k:2"]).await.unwrap_err();
        assert!(conflict.is_conflict() && conflict.key() == Some(&"k:1".into()));
        assert_eq!(skip(one, &["k:0", "k:1"]).await.unwrap(), None);
        assert!(!held(two, "k:0").await);
        let mut call = std::pin::pin!(retry(one, numbered(3)));
        poll_until(&mut call, until_waited_for(two, "k:1")).await;
        guard.release().await.unwrap();
        assert_eq!(call.await.unwrap(), 3);
        assert_eq!(retry(one, numbered(1_000)).await.unwrap(), 1_000);
    })
    .await;
}

#[tokio::test]
async fn a_list_works_on_every_topology_and_a_dropped_call_leaves_no_lock() {
    each_topology(ms(2), async |fixture| {
        let (one, two) = (fixture.manager(), fixture.another_manager());
        let is_free = async || assert_eq!(retry(two, numbered(2)).await.unwrap(), 2);
        drop_at_each_await(|| retry(one, numbered(2)), is_free).await.unwrap();
    })
    .await;
}

#[tokio::test]
async fn without_a_key_the_body_runs_and_current_is_unchanged() {
    #[distributed_lock(keys = key)]
    async fn without_manager(key: Option<Key>) -> Result<u8, LockError> {
        Ok(7)
    }
    assert_eq!(without_manager(None).await.unwrap(), 7);

    let locks = LockManager::in_memory();
    assert!(fail(&locks, &[]).await.unwrap().is_none());
    assert_eq!(skip(&locks, &[]).await.unwrap(), Some(()));
    let nested = locks.lock("outer").run(fail(&locks, &[])).await.unwrap();
    assert_eq!(nested.unwrap().unwrap().key().as_str(), "outer");
    let gate = Gate::default();
    gate.open();
    assert_eq!(compensated(&locks, Vec::new(), &gate).await.unwrap(), []);
}

#[tokio::test]
async fn an_invalid_key_or_zero_permits_is_an_error_before_anything_is_locked() {
    each_backend(async |fixture| {
        let (locks, long) = (fixture.manager(), "x".repeat(1_025));
        for keys in [["", "a", "b"], ["a", &long, "b"], ["a", "b", "distributed-lock:c"]] {
            // With `hold_at_least`, a lock that was taken would still be held.
            let error = skip(locks, &keys).await.unwrap_err();
            assert!(matches!(error, LockError::InvalidKey { .. }), "{error}");
            assert!(!held(locks, "a").await && !held(locks, "b").await);
        }
        let error = enter(locks, &["a"], 0).await.unwrap_err();
        assert!(matches!(error, LockError::InvalidOption { option: "permits", .. }));
        assert!(error.to_string().contains("at least 1"), "{error}");
    })
    .await;
}

#[tokio::test]
async fn each_call_has_its_own_number_of_permits() {
    each_backend(async |fixture| {
        let (one, two) = (fixture.manager(), fixture.another_manager());
        let hold = || two.lock("a").permits(9).acquire();
        let _guards = (hold().await.unwrap(), hold().await.unwrap());
        for keys in [&["a"][..], &["b", "a"]] {
            assert!(enter(one, keys, 1).await.unwrap_err().is_conflict());
            assert!(enter(one, keys, 2).await.unwrap_err().is_conflict());
            enter(one, keys, 3).await.unwrap();
        }
    })
    .await;
}

#[tokio::test]
async fn shared_reentrant_and_hold_at_least_apply_to_every_key() {
    each_backend(async |fixture| {
        let (one, two) = (fixture.manager(), fixture.another_manager());
        let _reader = two.lock_all(["r:1", "r:2"]).shared().acquire().await.unwrap();
        read(one, &["r:1", "r:2"]).await.unwrap();

        let nested = async {
            assert_eq!(reenter(one, &["b"]).await.unwrap().fence(), lease_here().fence());
            assert!(reenter(one, &["b", "c"]).await.unwrap_err().is_reentered());
            assert!(fail(one, &["b"]).await.unwrap_err().is_reentered());
        };
        one.lock_all(["a", "b"]).run(nested).await.unwrap();

        assert_eq!(skip(one, &["h:1", "h:2"]).await.unwrap(), Some(()));
        assert!(held(two, "h:1").await && held(two, "h:2").await);
    })
    .await;
}

#[tokio::test]
async fn the_loss_of_one_key_runs_the_compensation_which_can_use_the_list() {
    each_backend(async |fixture| {
        let (keys, gate) = (vec![Key::from("a"), Key::from("b")], Gate::default());
        let take_away = async {
            gate.entered().await;
            assert!(fixture.another_manager().force_release("b").await.unwrap());
        };
        let call = soon("the loss", compensated(fixture.manager(), keys.clone(), &gate));
        assert_eq!(tokio::join!(call, take_away).0.unwrap(), keys);
    })
    .await;
}
