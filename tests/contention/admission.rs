//! Calls do not wait for each other if they have separate keys, free permits or a cached result.

use std::sync::atomic::{AtomicU32, Ordering};

use futures_util::future::join_all;
use lock_runtime::LockManager;
use lock_tests::replication::info;
use lock_tests::{
    Fixture, Proxy, RedisServer, Replication, SOON, TIMEOUT, Topology, each_backend, spawn, until_waited_for, within,
};

use crate::support::{LONG, ms, polling_request, request, start_waiter};

#[tokio::test]
async fn burst_of_calls_succeeds_with_distant_replica() {
    let replication = Replication::start(1);
    let proxy = Proxy::with_rtt(replication.master.port(), ms(80));
    let builder = LockManager::builder().url(proxy.url()).min_replicas(1);
    let locks = builder.connect().await.unwrap();
    let call = |number| spawn(locks.lock(format!("job:{number}")).ttl(LONG).run(async {}));
    for outcome in join_all((0..500).map(call)).await {
        outcome.unwrap().unwrap();
    }
}

#[tokio::test]
async fn concurrent_reads_of_large_cached_result_share_one_reply() {
    const SIZE: usize = 200_000;
    let server = RedisServer::start();
    let proxy = Proxy::with_rtt(server.port(), ms(100));
    let locks = LockManager::connect(proxy.url()).await.unwrap();
    let call = async |text: String| {
        let body = async { Ok::<_, ()>(text) };
        let output = polling_request(&locks).fingerprint(()).run_once(LONG, body).await;
        assert_eq!(output.unwrap().unwrap().len(), SIZE);
    };
    call("x".repeat(SIZE)).await;
    let output_bytes = || info(&server, "stats", "total_net_output_bytes");
    let sent = || output_bytes().unwrap().parse::<usize>().unwrap();
    let before = sent();
    join_all((0..20).map(|_| call(String::new()))).await;
    // Calls that start after the first request was sent share a second request.
    let copies = (sent() - before) / SIZE;
    assert!((1..=2).contains(&copies), "{copies}");
}

/// Each trial stores the result at a different time relative to the waiter's requests.
#[tokio::test]
async fn distant_waiter_gets_cached_result_while_lock_stays_held() {
    const RTT: u64 = 100;
    let run = async |topology| {
        let fixture = Fixture::remote(topology, ms(RTT)).await;
        let (locks, other, runs) = (fixture.manager(), fixture.another_manager(), &AtomicU32::new(0));
        let trial = async |step: u64| {
            let key = format!("job:{step}");
            let request = |locks: &LockManager| locks.lock(&key).wait(LONG).hold_at_least(LONG).ttl(LONG);
            let mut waiter = None;
            let body = async {
                let never = async { Err::<u64, _>(()) };
                waiter = Some(spawn(request(other).fingerprint(()).run_once(LONG, never)));
                tokio::time::sleep(ms(step * RTT / 4)).await;
                runs.fetch_add(1, Ordering::SeqCst);
                Ok::<_, ()>(step)
            };
            request(locks)
                .fingerprint(())
                .run_once(LONG, body)
                .await
                .unwrap()
                .unwrap();
            let output = within(SOON, topology.name(), waiter.unwrap()).await;
            assert_eq!(output.unwrap().unwrap(), Ok(step));
        };
        join_all((0..12).map(trial)).await;
        assert_eq!(runs.load(Ordering::SeqCst), 12);
    };
    tokio::join!(run(Topology::Redis), run(Topology::Postgres));
}

#[tokio::test]
async fn cache_hit_does_not_queue_behind_other_waiters() {
    each_backend(async |fixture: Fixture| {
        let locks = fixture.manager();
        let call = |value: u8| {
            request(locks)
                .fingerprint(())
                .run_once(LONG, async move { Ok::<_, ()>(value) })
        };
        assert_eq!(call(1).await.unwrap(), Ok(1));
        let _holder = request(locks).acquire().await.unwrap();
        let _plain = start_waiter(request(locks));
        until_waited_for(locks, "job").await;
        assert_eq!(within(SOON, "the result", call(2)).await.unwrap(), Ok(1));
    })
    .await;
}

#[tokio::test]
async fn call_with_higher_permit_limit_does_not_overtake_waiter() {
    each_backend(async |fixture: Fixture| {
        let (locks, other) = (fixture.manager(), fixture.another_manager());
        let first = request(locks).permits(2).acquire().await.unwrap();
        let _second = request(locks).permits(2).acquire().await.unwrap();
        let older = start_waiter(polling_request(other).permits(2));
        until_waited_for(locks, "job").await;
        assert!(request(locks).permits(8).try_acquire().await.unwrap().is_none());
        let later = start_waiter(polling_request(locks).permits(8));
        first.release().await.unwrap();
        let _later = within(TIMEOUT, "the later call", later).await.unwrap();
        // The older call fits only if it was admitted first.
        drop(within(TIMEOUT, "the older call", older).await.unwrap());
    })
    .await;
}

#[tokio::test]
async fn holder_with_permits_1_admits_calls_with_permits_3() {
    each_backend(async |fixture: Fixture| {
        let mut holders = vec![request(fixture.manager()).permits(1).acquire().await.unwrap()];
        for _ in 0..3 {
            let permit = request(fixture.another_manager()).permits(3);
            holders.extend(permit.try_acquire().await.unwrap());
        }
        assert_eq!(holders.len(), 3);
    })
    .await;
}
