//! `inspect` and `force_release`, for operators.

use std::time::Duration;

use futures_util::FutureExt as _;
use lock_runtime::{LockManager, LockRequest};
use lock_tests::common::{BELOW_DEFAULT_WAIT, LONG, can_acquire, free_soon, held, ms, soon};
use lock_tests::{Fixture, Topology, each_backend, eventually, spawn, until_renewed, until_waited_for};

#[tokio::test]
async fn inspect_returns_holder_and_remaining_ttl() {
    each_backend(async |fixture| {
        let ttl = Duration::from_secs(20);
        let _guard = fixture.manager().lock("job").ttl(ttl).acquire().await.unwrap();
        for manager in [fixture.manager(), fixture.another_manager()] {
            let holder = manager.inspect("job").await.unwrap().unwrap();
            assert_eq!(holder.owner(), "one");
            assert!(!holder.token().is_empty());
            assert!(holder.remaining() <= ttl, "{holder:?}");
            assert!(holder.remaining() + BELOW_DEFAULT_WAIT > ttl, "{holder:?}");
        }
    })
    .await;
}

#[tokio::test]
async fn inspect_reports_leader_standby_and_hold_at_least() {
    each_backend(async |fixture| {
        let inspect = async |key: &str| fixture.manager().inspect(key).await.unwrap();
        let replicas = [fixture.manager(), fixture.another_manager()].map(|manager| {
            let election = manager.election("leader").name("project");
            spawn(election.lead(|_| std::future::pending::<()>()))
        });
        eventually("a leader and a standby", BELOW_DEFAULT_WAIT, async || {
            inspect("leader").await.is_some_and(|holder| {
                let standbys = holder
                    .waiting_processes()
                    .iter()
                    .map(|process| (process.is_standby(), process.function()));
                holder.is_leader() && holder.function() == "project" && standbys.eq([(true, "project")])
            })
        })
        .await;
        replicas.iter().for_each(tokio::task::JoinHandle::abort);

        let request = fixture.manager().lock("job").name("a [b]").shared();
        request.hold_at_least(LONG).run(async {}).await.unwrap();
        let holder = inspect("job").await.unwrap();
        assert_eq!(
            (holder.is_leader(), holder.hold_at_least(), holder.function()),
            (false, Some(LONG), "a [b]")
        );
    })
    .await;
}

#[tokio::test]
async fn waiter_behind_cancelled_standby_is_not_reported_as_leader() {
    each_backend(async |fixture| {
        let (one, two) = (fixture.manager(), fixture.another_manager());
        let until_waiting = async |calls: u64| {
            eventually("the calls wait", BELOW_DEFAULT_WAIT, async || {
                one.inspect("job").await.unwrap().unwrap().waiters() == calls
            })
            .await;
        };
        let guard = one.lock("job").acquire().await.unwrap();
        let standby = spawn(two.election("job").lead(|_| std::future::pending::<()>()));
        until_waiting(1).await;
        let plain = spawn(two.lock("job").wait_forever().acquire());
        until_waiting(2).await;
        standby.abort();
        until_waiting(1).await;
        let holder = one.inspect("job").await.unwrap().unwrap();
        assert!(!holder.waiting_processes()[0].is_standby(), "{holder:?}");
        guard.release().await.unwrap();
        let _guard = plain.await.unwrap().unwrap();
        assert!(!one.inspect("job").await.unwrap().unwrap().is_leader());
    })
    .await;
}

#[tokio::test]
async fn holder_does_not_report_options_of_cancelled_waiter() {
    each_backend(async |fixture| {
        let (one, two) = (fixture.manager(), fixture.another_manager());
        for (key, permits) in [("exclusive", None), ("semaphore", Some(1))] {
            if permits.is_some() && fixture.name() == Topology::Redlock.name() {
                continue;
            }
            for hold in [None, Some(ms(1))] {
                let key = format!("{key}:{}", hold.is_some());
                let request = |locks: &LockManager, hold: Option<Duration>| {
                    let request = locks.lock(&*key).wait_forever();
                    let request = permits.into_iter().fold(request, LockRequest::permits);
                    hold.into_iter().fold(request, LockRequest::hold_at_least)
                };
                let guard = request(one, None).acquire().await.unwrap();
                let first = spawn(request(two, hold.xor(Some(ms(1)))).acquire());
                until_waited_for(one, &key).await;
                let mut second = request(two, hold).acquire().boxed();
                assert!(second.as_mut().now_or_never().is_none());
                first.abort();
                first.await.unwrap_err();
                guard.release().await.unwrap();
                let guard = soon("the second call gets the lock", second).await.unwrap();
                assert_eq!(one.inspect(&*key).await.unwrap().unwrap().hold_at_least(), hold);
                guard.release().await.unwrap();
            }
        }
    })
    .await;
}

#[tokio::test]
async fn inspect_does_not_extend_ttl() {
    each_backend(async |fixture| {
        let lock = fixture.manager().lock("job").ttl(ms(400)).never_renew();
        let guard = lock.acquire().await.unwrap();
        while guard.lease().is_held() {
            // If `inspect` reset the ttl, the lock would not be free after this loop.
            let _ = fixture.another_manager().inspect("job").await.unwrap();
        }
        free_soon(fixture.another_manager(), "job").await;
    })
    .await;
}

#[tokio::test]
async fn each_acquire_gets_unique_token() {
    each_backend(async |fixture| {
        let mut tokens = std::collections::HashSet::new();
        for _ in 0..20 {
            let guard = fixture.manager().lock("job").acquire().await.unwrap();
            let holder = fixture.manager().inspect("job").await.unwrap().unwrap();
            assert!(tokens.insert(holder.token().to_owned()));
            guard.release().await.unwrap();
        }
    })
    .await;
}

#[tokio::test]
async fn token_is_constant_across_renewals() {
    each_backend(async |fixture| {
        let lock = fixture.manager().lock("job").ttl(ms(5000)).renew_every(ms(50));
        let guard = lock.acquire().await.unwrap();
        let inspect = async || fixture.manager().inspect("job").await.unwrap().unwrap();
        let before = inspect().await;
        until_renewed(guard.lease()).await;
        assert_eq!(inspect().await.token(), before.token());
        guard.release().await.unwrap();
    })
    .await;
}

#[tokio::test]
async fn force_release_frees_lock_and_reports_whether_it_was_held() {
    each_backend(async |fixture| {
        assert!(!fixture.manager().force_release("job").await.unwrap());
        let _guard = fixture.manager().lock("job").acquire().await.unwrap();
        assert!(fixture.another_manager().force_release("job").await.unwrap());
        assert!(fixture.manager().inspect("job").await.unwrap().is_none());
        assert!(!fixture.manager().force_release("job").await.unwrap());
        assert!(can_acquire(fixture.another_manager(), "job").await);
    })
    .await;
}

#[tokio::test]
async fn force_release_affects_only_exact_key() {
    each_backend(async |fixture| {
        let _guard = fixture.manager().lock("job:1").acquire().await.unwrap();
        assert!(!fixture.manager().force_release("job:2").await.unwrap());
        assert!(!fixture.manager().force_release("job:*").await.unwrap());
        assert!(held(fixture.manager(), "job:1").await);
    })
    .await;
}

#[tokio::test]
async fn owner_may_be_empty_or_contain_spaces_and_unicode() {
    each_backend(async |fixture| {
        for owner in ["", "api 1 (Köln)"] {
            let locks = fixture.builder().owner(owner).connect().await.unwrap();
            let guard = locks.lock("job").acquire().await.unwrap();
            let holder = fixture.manager().inspect("job").await.unwrap().unwrap();
            assert_eq!(holder.owner(), owner);
            assert!(!holder.token().contains(' '), "{holder:?}");
            guard.release().await.unwrap();
        }
    })
    .await;
}

#[tokio::test]
async fn inspect_and_force_release_respect_namespace() {
    each_backend(async |fixture| {
        let elsewhere = fixture.builder().namespace("elsewhere:").connect().await.unwrap();
        let _guard = fixture.manager().lock("job").acquire().await.unwrap();
        assert!(elsewhere.inspect("job").await.unwrap().is_none());
        assert!(!elsewhere.force_release("job").await.unwrap());
        assert!(held(fixture.manager(), "job").await);
    })
    .await;
}

#[tokio::test]
async fn foreign_key_without_ttl_blocks_until_force_release() {
    let fixture = Fixture::redis().await;
    fixture.server().unwrap().cli(&["SET", "lock:job", "theirs"]);
    let holder = fixture.manager().inspect("job").await.unwrap().unwrap();
    assert_eq!((holder.token(), holder.owner()), ("theirs", ""));
    assert_eq!(holder.remaining(), Duration::MAX);
    let refused = fixture.manager().lock("job").wait(ms(200)).acquire().await;
    assert!(refused.unwrap_err().is_conflict());
    fixture.server().unwrap().until_no_waiter("job").await;
    assert!(fixture.manager().force_release("job").await.unwrap());
    assert!(!fixture.server().unwrap().exists("lock:job"));
}

#[tokio::test]
async fn inspect_matches_redis_value() {
    let fixture = Fixture::redis().await;
    let _guard = fixture.manager().lock("job").acquire().await.unwrap();
    let holder = fixture.another_manager().inspect("job").await.unwrap().unwrap();
    let value = fixture.server().unwrap().get("lock:job").unwrap();
    let since = holder.since().unwrap().duration_since(std::time::UNIX_EPOCH).unwrap();
    let labels = format!("{}\t{}\t{}", holder.owner(), holder.function(), since.as_millis());
    assert_eq!(value, format!("{} {labels}", holder.token()));
}
