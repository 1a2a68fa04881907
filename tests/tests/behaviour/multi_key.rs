//! One call that holds several locks.

use std::sync::Mutex;
use std::time::Duration;

use lock_runtime::{Key, LockError, LockManager, LockRequest, current};
use lock_tests::{Fixture, each_backend, eventually, spawn};

use crate::support::{SOON, held, lease_here, ms, soon};

/// A request that waits, and is woken only by a notification.
fn both(locks: &LockManager, keys: [&str; 2]) -> LockRequest {
    let seconds = Duration::from_secs;
    locks.lock_all(keys).wait(seconds(60)).backoff(seconds(50), seconds(55))
}

#[tokio::test]
async fn all_locks_are_held_until_the_release_and_then_none() {
    each_backend(async |fixture: Fixture| {
        let (one, two) = (fixture.manager(), fixture.another_manager());
        let guard = both(one, ["b", "a"]).acquire().await.unwrap();
        assert!(two.lock("a").try_acquire().await.unwrap().is_none());
        assert!(two.lock("b").try_acquire().await.unwrap().is_none());
        let lease = guard.lease();
        assert_eq!(lease.key().as_str(), "b");
        assert_eq!(
            lease.keys().iter().map(|key| key.as_str()).collect::<Vec<_>>(),
            ["b", "a"]
        );
        guard.release().await.unwrap();
        assert!(!held(two, "a").await && !held(two, "b").await);
    })
    .await;
}

#[tokio::test]
async fn while_the_call_waits_it_holds_none_of_the_locks() {
    each_backend(async |fixture: Fixture| {
        let (one, two) = (fixture.manager(), fixture.another_manager());
        for taken in ["a", "b"] {
            let free = if taken == "a" { "b" } else { "a" };
            let holder = two.lock(taken).acquire().await.unwrap();
            assert!(both(one, ["a", "b"]).try_acquire().await.unwrap().is_none());
            assert!(!held(two, free).await);
            let waits = spawn(both(one, ["a", "b"]).acquire());
            let waiters = async || two.inspect(taken).await.unwrap().unwrap().waiters();
            eventually("the call waits", SOON, async || waiters().await == 1).await;
            drop(
                two.lock(free)
                    .try_acquire()
                    .await
                    .unwrap()
                    .expect("the other lock is free"),
            );
            holder.release().await.unwrap();
            soon("both locks", waits)
                .await
                .unwrap()
                .unwrap()
                .release()
                .await
                .unwrap();
        }
    })
    .await;
}

#[tokio::test]
async fn no_order_of_the_keys_makes_two_calls_wait_for_each_other() {
    const ACCOUNTS: usize = 4;
    const TRANSFERS: usize = 60;
    each_backend(async |fixture: Fixture| {
        let balances: &[Mutex<i64>; ACCOUNTS] = Box::leak(Box::new([0; ACCOUNTS].map(Mutex::new)));
        let mut transfers = tokio::task::JoinSet::new();
        for number in 0..TRANSFERS {
            let locks = [fixture.manager(), fixture.another_manager()][number % 2].clone();
            let from = number % ACCOUNTS;
            let to = (from + 1 + number / ACCOUNTS % (ACCOUNTS - 1)) % ACCOUNTS;
            transfers.spawn(async move {
                let keys = [from, to].map(|account| format!("account:{account}"));
                let transfer = locks.lock_all(keys).wait(SOON * 4).run(async {
                    let (source, target) = (*balances[from].lock().unwrap(), *balances[to].lock().unwrap());
                    tokio::time::sleep(ms(1)).await;
                    *balances[from].lock().unwrap() = source - 1;
                    *balances[to].lock().unwrap() = target + 1;
                });
                transfer.await.unwrap();
            });
        }
        tokio::time::timeout(SOON * 4, transfers.join_all())
            .await
            .expect("no call waits for ever");
        assert_eq!(balances.iter().map(|balance| *balance.lock().unwrap()).sum::<i64>(), 0);
    })
    .await;
}

#[tokio::test]
async fn three_calls_for_pairs_of_locks_do_not_refuse_each_other_forever() {
    each_backend(async |fixture: Fixture| {
        let (one, two) = (fixture.manager(), fixture.another_manager());
        for _ in 0..20 {
            let holders = [
                two.lock("a").acquire().await.unwrap(),
                two.lock("b").acquire().await.unwrap(),
                two.lock("c").acquire().await.unwrap(),
            ];
            // Each waits in the queue of another lock.
            let calls = [["a", "b"], ["b", "c"], ["c", "a"], ["b", "a"]].map(|keys| {
                let request = both(one, keys);
                spawn(async move { request.acquire().await.unwrap().release().await.unwrap() })
            });
            let waiters = async |key| two.inspect(key).await.unwrap().unwrap().waiters();
            let waiting = async || waiters("a").await + waiters("b").await + waiters("c").await;
            // A call can be counted for two locks until the next poll, which is 50 s away here.
            eventually("all wait", SOON, async || waiting().await >= 4).await;
            drop(holders);
            for call in calls {
                soon("both locks", call).await.unwrap();
            }
        }
    })
    .await;
}

#[tokio::test]
async fn a_key_that_is_named_twice_counts_once_and_no_key_is_an_error() {
    each_backend(async |fixture: Fixture| {
        let locks = fixture.manager();
        let guard = both(locks, ["a", "a"]).acquire().await.unwrap();
        assert_eq!(guard.lease().keys().len(), 1);
        guard.release().await.unwrap();
        let none = locks.lock_all([] as [&str; 0]).acquire().await.unwrap_err();
        assert!(matches!(none, LockError::InvalidKey { .. }), "{none}");
        assert!(none.to_string().contains("give `lock_all` at least one key"), "{none}");
        let once = locks
            .lock_all([] as [&str; 0])
            .run_once(SOON, async { Ok::<_, ()>(()) });
        let none = once.await.unwrap_err();
        assert!(none.to_string().contains("give `lock_all` at least one key"), "{none}");
        let invalid = both(locks, ["a", ""]).acquire().await.unwrap_err();
        assert!(matches!(invalid, LockError::InvalidKey { .. }), "{invalid}");
    })
    .await;
}

#[tokio::test]
async fn the_lease_is_lost_when_one_of_the_locks_is_lost() {
    each_backend(async |fixture: Fixture| {
        let (one, two) = (fixture.manager(), fixture.another_manager());
        for lost in ["a", "b"] {
            let guard = both(one, ["a", "b"]).renew_every(ms(50)).acquire().await.unwrap();
            assert!(two.force_release(lost).await.unwrap());
            soon("the loss", guard.lease().lost()).await;
            drop(guard);
            eventually("both are free", SOON, async || {
                !held(two, "a").await && !held(two, "b").await
            })
            .await;
        }
    })
    .await;
}

#[tokio::test]
async fn all_locks_are_renewed() {
    each_backend(async |fixture: Fixture| {
        let (one, two) = (fixture.manager(), fixture.another_manager());
        let guard = both(one, ["a", "b"]).ttl(ms(3_000)).acquire().await.unwrap();
        tokio::time::sleep(ms(3_500)).await;
        assert!(guard.lease().is_held());
        assert!(held(two, "a").await && held(two, "b").await);
    })
    .await;
}

#[tokio::test]
async fn the_fence_is_larger_than_each_earlier_one_and_smaller_than_each_later_one() {
    each_backend(async |fixture: Fixture| {
        let (one, two) = (fixture.manager(), fixture.another_manager());
        for _ in 0..10 {
            let before = [
                one.lock("a").acquire().await.unwrap().fence(),
                two.lock("b").acquire().await.unwrap().fence(),
            ];
            let guard = both(one, ["a", "b"]).acquire().await.unwrap();
            let fence = guard.fence();
            guard.release().await.unwrap();
            let after = [
                two.lock("a").acquire().await.unwrap().fence(),
                one.lock("b").acquire().await.unwrap().fence(),
            ];
            assert!(before.iter().all(|earlier| *earlier < fence) && after.iter().all(|later| fence < *later));
        }
    })
    .await;
}

#[tokio::test]
async fn a_nested_call_that_wants_a_further_key_is_refused_and_one_that_wants_fewer_joins() {
    each_backend(async |fixture: Fixture| {
        let locks = fixture.manager();
        let body = both(locks, ["a", "b"]).run(async {
            let fence = current().unwrap().fence();
            assert_eq!(locks.lock("b").reentrant().acquire().await.unwrap().fence(), fence);
            let more = both(locks, ["c", "b"]).reentrant().acquire().await.unwrap_err();
            assert!(more.is_reentered(), "{more}");
            assert_eq!(more.key().unwrap().as_str(), "b");
            assert!(!held(locks, "c").await);
        });
        soon("the body", body).await.unwrap();
    })
    .await;
}

#[tokio::test]
async fn several_locks_can_be_shared() {
    each_backend(async |fixture: Fixture| {
        let (one, two) = (fixture.manager(), fixture.another_manager());
        let _first = both(one, ["a", "b"]).shared().acquire().await.unwrap();
        let second = both(two, ["b", "c"]).shared().try_acquire().await.unwrap();
        assert!(second.is_some());
        assert!(both(two, ["c", "a"]).try_acquire().await.unwrap().is_none());
    })
    .await;
}

#[tokio::test]
async fn a_waiter_gets_its_own_keys_whatever_characters_another_waiter_has_in_its_keys() {
    each_backend(async |fixture: Fixture| {
        let (one, two) = (fixture.manager(), fixture.another_manager());
        let lists: [&[&str]; 4] = [&["a", "b\nlock:c"], &["a", "b", "c"], &["a", "b 1 c"], &["a", "b c"]];
        let holder = two.lock("a").acquire().await.unwrap();
        let calls = lists.map(|keys| {
            let request = one.lock_all(keys.iter().copied()).wait(SOON * 4);
            spawn(
                request
                    .run(async move { assert!(lease_here().keys().iter().map(Key::as_str).eq(keys.iter().copied())) }),
            )
        });
        let waiters = async || two.inspect("a").await.unwrap().unwrap().waiters();
        eventually("all wait", SOON, async || waiters().await >= 4).await;
        holder.release().await.unwrap();
        for call in calls {
            call.await.unwrap().unwrap();
        }
    })
    .await;
}
