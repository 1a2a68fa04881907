//! A standby with a long `backoff` polls rarely, and delays nobody.

use lock_runtime::{Leadership, LockManager};
use lock_tests::common::{LONG, ms, soon};
use lock_tests::{Fixture, TIMEOUT, Topology, each_backend, eventually, poll_until, until_waited_for};
use tokio::time::sleep;

fn standby(locks: &LockManager) -> Leadership {
    locks.lock("leader").backoff(LONG, LONG).campaign().unwrap()
}

#[tokio::test]
async fn standby_is_silent_until_release() {
    let check = async |topology| {
        let fixture = Fixture::remote(topology, ms(1)).await;
        let leader = fixture
            .another_manager()
            .lock("leader")
            .ttl(LONG)
            .acquire()
            .await
            .unwrap();
        let standby = standby(fixture.manager());
        until_waited_for(fixture.another_manager(), "leader").await;
        let requests = || {
            fixture
                .proxies()
                .iter()
                .map(|proxy| proxy.requests_with(""))
                .sum::<usize>()
        };
        eventually("silence for longer than a usual position lasts", TIMEOUT, async || {
            let before = requests();
            sleep(ms(2_000)).await;
            requests() == before
        })
        .await;
        if topology == Topology::Redlock {
            assert!(fixture.another_manager().force_release("leader").await.unwrap());
        } else {
            leader.release().await.unwrap();
        }
        assert!(soon(topology.name(), standby.changed()).await);
    };
    futures_util::future::join_all(
        [
            Topology::Redis,
            Topology::Cluster,
            Topology::Redlock,
            Topology::Postgres,
        ]
        .map(check),
    )
    .await;
}

#[tokio::test]
async fn standby_takes_over_from_behind_dead_standby() {
    each_backend(async |fixture| {
        let locks = fixture.builder().connect().await.unwrap();
        for min_hold in [ms(1), ms(2_000)] {
            let leader = locks
                .lock("leader")
                .ttl(LONG)
                .hold_at_least(min_hold)
                .acquire()
                .await
                .unwrap();
            // Without renewal, a release only reserves the lock for it.
            let dead = fixture
                .another_manager()
                .lock("leader")
                .never_renew()
                .backoff(LONG, LONG);
            let mut dead = Box::pin(dead.lead(|_| async {}));
            poll_until(&mut dead, until_waited_for(&locks, "leader")).await;
            let standby = standby(fixture.manager());
            let both_wait = async || locks.inspect("leader").await.unwrap().unwrap().waiters() == 2;
            eventually("both wait", TIMEOUT, both_wait).await;
            sleep(ms(200)).await;
            leader.release().await.unwrap();
            assert!(soon("the takeover", standby.changed()).await);
            standby.resign().await;
        }
    })
    .await;
}

#[tokio::test]
async fn standby_polls_for_call_that_waits_behind_it() {
    let fixture = Fixture::redis().await;
    let (locks, server) = (fixture.manager(), fixture.server().unwrap());
    server.cli(&["SET", "lock:leader", "another library"]);
    lock_tests::spawn(locks.lock("leader").backoff(LONG, LONG).lead(|_| async {}));
    until_waited_for(locks, "leader").await;
    sleep(ms(200)).await;
    let mut call = Box::pin(locks.lock("leader").wait_forever().run(async {}));
    poll_until(&mut call, sleep(ms(200))).await;
    server.cli(&["DEL", "lock:leader"]);
    soon("the call", call).await.unwrap();
}
