//! What only the built-in backends know about a lock: its waiters, and who has released it.

use std::time::SystemTime;

use lock_runtime::LockManager;
use lock_tests::common::{ms, soon};
use lock_tests::traces::Traces;
use lock_tests::{Fixture, TIMEOUT, each_backend, eventually, spawn};

use crate::holders::holders;

#[tokio::test]
async fn holder_counts_waiters_per_process() {
    each_backend(async |fixture| {
        let (one, two) = (fixture.manager(), fixture.another_manager());
        let guard = one.lock("job").acquire().await.unwrap();
        let wait = |locks: &LockManager, name| {
            let acquire = locks.lock("job").name(name).wait(TIMEOUT * 3).acquire();
            spawn(async move { drop(acquire.await.unwrap()) })
        };
        let mut waiting: Vec<_> = (0..4).map(|_| wait(one, "first")).collect();
        eventually("four calls wait", TIMEOUT, async || {
            holders(one, "").await[0].waiters() == 4
        })
        .await;
        waiting.extend((0..2).map(|_| wait(two, "second")));
        eventually("six calls wait", TIMEOUT, async || {
            let inspected = two.inspect("job").await.unwrap().unwrap();
            let processes: Vec<_> = inspected
                .waiting_processes()
                .iter()
                .map(|process| (process.owner(), process.function(), process.calls()))
                .collect();
            inspected.waiters() == 6 && processes == [("one", "first", 4), ("two", "second", 2)]
        })
        .await;
        guard.release().await.unwrap();
        for task in waiting {
            soon("it gets the lock", task).await.unwrap();
        }
        eventually("nobody waits or holds", TIMEOUT, async || {
            holders(one, "").await.is_empty()
        })
        .await;
    })
    .await;
}

#[tokio::test]
async fn timed_out_waiters_are_not_counted() {
    each_backend(async |fixture| {
        let (one, two) = (fixture.manager(), fixture.another_manager());
        let _guard = one.lock("job").acquire().await.unwrap();
        for _ in 0..3 {
            let refused = two.lock("job").wait(ms(100)).acquire().await;
            assert!(refused.unwrap_err().is_conflict());
        }
        eventually("nobody waits", TIMEOUT, async || {
            holders(one, "").await[0].waiters() == 0
        })
        .await;
    })
    .await;
}

#[tokio::test]
async fn holder_start_time_excludes_wait() {
    each_backend(async |fixture| {
        let guard = fixture.manager().lock("job").acquire().await.unwrap();
        let acquire = fixture.another_manager().lock("job").wait(TIMEOUT).acquire();
        let waiting = spawn(acquire);
        eventually("it waits", TIMEOUT, async || {
            fixture.manager().inspect("job").await.unwrap().unwrap().waiters() == 1
        })
        .await;
        let began = SystemTime::now();
        // Each poll updates the waiter's start time, and a waiter polls more than once a second.
        eventually("a second has passed", TIMEOUT, async || {
            began.elapsed().unwrap() > ms(1_000)
        })
        .await;
        let released = SystemTime::now();
        guard.release().await.unwrap();
        let _next = waiting.await.unwrap().unwrap();
        let holder = fixture.manager().inspect("job").await.unwrap().unwrap();
        assert_eq!(holder.owner(), "two");
        assert!(holder.since().unwrap() + ms(600) > released, "{holder:?}");
    })
    .await;
}

#[tokio::test]
async fn holder_logs_who_force_released_its_lock() {
    each_backend(async |fixture| {
        let traces = Traces::of_process();
        // The holder notices the loss at its next renewal or, without renewals, at its release.
        for (kind, renew) in [("renewed", true), ("released", false)] {
            let key = format!("forced {} {kind}", fixture.name());
            let lock = fixture.manager().lock(&*key).ttl(ms(6_000));
            let lock = if renew {
                lock.renew_every(ms(50))
            } else {
                lock.never_renew()
            };
            let guard = lock.acquire().await.unwrap();
            let operator = fixture.builder().owner("alice@bastion").connect().await.unwrap();
            assert!(operator.force_release(&*key).await.unwrap());
            if renew {
                soon("the loss is noticed", guard.lease().lost()).await;
            }
            assert!(guard.release().await.unwrap_err().is_lost());
            eventually("the holder's log names the operator", TIMEOUT, async || {
                let told = traces.events(|event| event.fields.say(&key) && event.fields.say("alice@bastion"));
                told.len() == 1 && told[0].is_warning()
            })
            .await;
        }
    })
    .await;
}

#[tokio::test]
async fn locks_of_foreign_clients_are_listed_without_owner() {
    let fixture = Fixture::redis().await;
    let server = fixture.server().unwrap();
    server.cli(&["SET", "lock:a", "{\"password\": \"top secret\"}"]);
    server.cli(&["SET", "lock:b", &"long ".repeat(10_000)]);
    server.cli(&["RPUSH", "lock:c", "x"]);
    let holders = holders(fixture.manager(), "").await;
    assert_eq!(holders.len(), 2);
    for holder in holders {
        assert_eq!((holder.owner(), holder.function(), holder.since()), ("", "", None));
        assert!(holder.token().len() <= 1_024);
    }
    assert!(fixture.manager().force_release("b").await.unwrap());
    assert!(!server.exists("lock:b"));
}
