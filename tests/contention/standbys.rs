//! A replica polls rarely while another one leads or runs a tick, and delays nobody.

use lock_runtime::{Leadership, LockManager};
use lock_tests::common::{LONG, ms, soon};
use lock_tests::{
    Backend, Fixture, TIMEOUT, Topology, each_backend, eventually, on_each_server, poll_until, spawn, until_waited_for,
};
use tokio::time::sleep;

fn standby(locks: &LockManager) -> Leadership {
    locks.election("leader").backoff(LONG, LONG).campaign().unwrap()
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
                .election("leader")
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
    lock_tests::spawn(locks.election("leader").backoff(LONG, LONG).lead(|_| async {}));
    until_waited_for(locks, "leader").await;
    sleep(ms(200)).await;
    let mut call = Box::pin(locks.lock("leader").wait_forever().run(async {}));
    poll_until(&mut call, sleep(ms(200))).await;
    server.cli(&["DEL", "lock:leader"]);
    soon("the call", call).await.unwrap();
}

async fn until_asleep(proxy: &lock_tests::Proxy, key: &str) {
    let requests = || proxy.requests_with(key);
    eventually("two silent seconds", TIMEOUT, async || {
        let before = requests();
        sleep(ms(2_000)).await;
        requests() == before
    })
    .await;
}

#[on_each_server]
#[tokio::test]
async fn default_standby_sleeps_and_finds_unannounced_release(backend: Backend) {
    let server = backend.start();
    let (proxy, fixture) = (lock_tests::Proxy::to(&*server), Fixture::on(&*server).await);
    let _leader = fixture.manager().lock("leader").ttl(LONG).acquire().await.unwrap();
    let standby = LockManager::connect(proxy.url())
        .await
        .unwrap()
        .election("leader")
        .campaign()
        .unwrap();
    until_waited_for(fixture.manager(), "leader").await;
    until_asleep(&proxy, "leader").await;
    server.delete_lock("lock:leader");
    assert!(lock_tests::within(TIMEOUT, "the takeover", standby.changed()).await);
}

/// The failed replica lets the others go first only for a moment, so they must be told.
#[on_each_server]
#[tokio::test]
async fn replica_sleeps_during_tick_and_is_told_of_its_failure(backend: Backend) {
    let fixture = Fixture::remote(backend.topology(), ms(0)).await;
    let (proxy, decades) = (&fixture.proxies()[0], ms(40 * 365 * 86_400_000));
    let (gate, (sender, mut runs)) = (
        lock_tests::common::Gate::default(),
        tokio::sync::mpsc::unbounded_channel(),
    );
    let failing = fixture
        .manager()
        .schedule("report")
        .ttl(LONG)
        .every(decades, |_| async {
            gate.pass().await;
            Err("no disk")
        });
    let mut failing = Box::pin(failing);
    poll_until(&mut failing, gate.entered()).await;
    spawn(
        fixture
            .another_manager()
            .schedule("report")
            .every(decades, move |_| std::future::ready(sender.send(()))),
    );
    until_asleep(proxy, "report").await;
    let before = proxy.requests_with("report");
    eventually("the next poll", TIMEOUT, async || {
        proxy.requests_with("report") > before
    })
    .await;
    sleep(ms(100)).await;
    gate.open();
    poll_until(&mut failing, sleep(ms(100))).await;
    lock_tests::within(ms(4_000), "the retry, before the next poll", runs.recv())
        .await
        .unwrap();
}
