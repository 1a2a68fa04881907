//! Who holds which lock, since when, and who waits for it.

use std::time::{Duration, SystemTime};

use futures_util::TryStreamExt as _;
use futures_util::future::try_join_all;
use lock_runtime::{Holder, LockError, LockGuard, LockManager, LockRequest, distributed_lock};
use lock_tests::common::{Gate, ms, soon};
use lock_tests::traces::Traces;
use lock_tests::{Fixture, TIMEOUT, each_backend, eventually, spawn};

/// The holders of all locks with this prefix, sorted by key.
async fn holders(locks: &LockManager, prefix: &str) -> Vec<Holder> {
    let mut holders: Vec<Holder> = soon("the list", locks.holders(prefix).try_collect()).await.unwrap();
    holders.sort_by(|one, other| one.key().cmp(other.key()));
    holders
}

async fn keys(locks: &LockManager, prefix: &str) -> Vec<String> {
    let keys = holders(locks, prefix).await.into_iter();
    keys.map(|holder| holder.key().to_string()).collect()
}

#[tokio::test]
async fn holders_lists_each_lock_with_prefix_once() {
    each_backend(async |fixture| {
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
            try_join_all(guards.drain(..guards.len().min(50)).map(LockGuard::release))
                .await
                .unwrap();
        }
        assert_eq!(keys(locks, "").await, [] as [&str; 0]);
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
    each_backend(async |fixture| {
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
    each_backend(async |fixture| {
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
    each_backend(async |fixture| {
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
                .waiting()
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
async fn holders_fails_after_shutdown() {
    each_backend(async |fixture| {
        fixture.manager().shutdown(Duration::ZERO).await;
        let error = fixture.manager().holders("").next().await.unwrap().unwrap_err();
        assert!(matches!(error, LockError::ShutDown { .. }), "{error:?}");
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
