//! Batched acquires, renewals and releases: each lease gets its own reply.

use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{join_all, try_join_all};
use lock_runtime::LostReason;
use lock_tests::common::{LONG, ms};
use lock_tests::{Fixture, RedisServer, SOON, TIMEOUT, Topology, eventually, spawn, until_waited_for, within};
use tokio::task::unconstrained;
use tokio::time::timeout;

use crate::support::redis;

const LEASES: usize = 40;

/// How often the server ran this command since its statistics were reset.
fn calls(server: &RedisServer, command: &str) -> usize {
    let stats = server.cli(&["INFO", "commandstats"]);
    let line = format!("cmdstat_{command}:calls=");
    let found = stats.lines().find_map(|each| each.strip_prefix(&line));
    found.map_or(0, |rest| rest.split(',').next().unwrap().parse().unwrap())
}

#[tokio::test]
async fn deleted_or_overwritten_key_does_not_fail_renewal_batch() {
    let (server, manager) = redis().await;
    let mut guards = Vec::new();
    for number in 0..LEASES {
        guards.push(manager.lock(format!("job:{number}")).ttl(LONG).acquire().await.unwrap());
    }
    server.cli(&["DEL", "lock:job:0", "lock:job:13"]);
    server.cli(&["RPUSH", "lock:job:13", "a"]);
    server.cli(&["SET", "lock:job:27", "somebody", "PX", "600000"]);
    let bad = [
        (0, LostReason::Missing),
        (13, LostReason::Taken),
        (27, LostReason::Taken),
    ];
    let good = (0..LEASES).filter(|number| bad.iter().all(|(bad, _)| bad != number));
    let good: Vec<_> = good
        .map(|number| (&guards[number], format!("lock:job:{number}")))
        .collect();
    for (_, key) in &good {
        server.cli(&["PEXPIRE", key, "300000"]);
    }
    // No renewal is due for minutes, but a reconnect triggers the renewal of all leases.
    server.cli(&["CONFIG", "RESETSTAT"]);
    server.cli(&["CLIENT", "KILL", "TYPE", "normal"]);
    manager.inspect("another").await.unwrap();
    for (number, expected) in bad {
        let reason = within(SOON, "the loss", guards[number].lease().lost()).await;
        assert_eq!(reason, expected, "job:{number}");
    }
    eventually("all others are renewed", TIMEOUT, async || {
        let mut good = good.iter();
        good.all(|(_, key)| server.ttl(key).unwrap() > LONG / 2)
    })
    .await;
    assert!(good.iter().all(|(guard, _)| guard.lease().is_held()));
    let requests = calls(&server, "evalsha");
    assert!(requests <= 6, "{requests} requests, so this was no batch");
    assert_eq!(server.cli(&["LRANGE", "lock:job:13", "0", "-1"]), "a");
    assert_eq!(server.get("lock:job:27").as_deref(), Some("somebody"));
}

#[tokio::test]
async fn batched_acquires_each_get_their_own_reply() {
    let (server, manager) = redis().await;
    let lock = |key: &str| manager.lock(key).ttl(LONG).wait(Duration::ZERO);
    let both = |keys: [&str; 2]| manager.lock_all(keys).ttl(LONG).wait(Duration::ZERO);
    // Loads the script.
    let _earlier = lock("read").shared().acquire().await.unwrap();
    let _broken = lock("broken").shared().acquire().await.unwrap();
    server.cli(&["SET", &server.cli(&["KEYS", "*holders*broken"]), "not a set"]);
    server.cli(&["SET", "lock:foreign", "somebody", "PX", "600000"]);
    let others = (0..10).map(|number| lock(&format!("job:{number}")).shared());
    let requests = [
        lock("new").shared(),
        lock("new").shared(),
        lock("broken").shared(),
        lock("read").shared(),
        lock("foreign").shared(),
        lock("permit").permits(1),
        lock("permit").permits(1),
        both(["from", "to"]),
        both(["to", "free"]),
        lock("free").shared(),
    ];
    let replies = join_all(others.chain(requests).map(|request| request.acquire())).await;
    let outcomes = replies[10..].iter().map(|reply| match reply {
        Ok(_) => '+',
        Err(error) if error.is_conflict() => '-',
        Err(_) => '!',
    });
    assert_eq!(outcomes.collect::<String>(), "++!+-+-+-+", "{replies:?}");
    let fence = |index: usize| replies[index].as_ref().unwrap().lease().fence();
    assert!(fence(10) < fence(11), "two readers of one lock");
}

#[tokio::test]
async fn batched_releases_each_get_their_own_reply() {
    let (server, manager) = redis().await;
    let read = |number: usize| {
        manager
            .lock(format!("job:{}", number % LEASES))
            .shared()
            .ttl(LONG)
            .acquire()
    };
    // Loads the scripts. The first ten keys get two readers.
    read(0).await.unwrap().release().await.unwrap();
    let mut guards = try_join_all((0..LEASES + 10).map(read)).await.unwrap();
    let stays = guards.pop().unwrap();
    let writer = spawn(manager.lock("job:30").ttl(LONG).wait(LONG).acquire());
    until_waited_for(&manager, "job:30").await;
    server.cli(&["DEL", "lock:job:20"]);
    server.cli(&["SET", "lock:job:21", "somebody"]);
    server.cli(&["SET", &server.cli(&["KEYS", "*holders*job:22"]), "not a set"]);
    let released = join_all(guards.into_iter().map(|guard| guard.release())).await;
    let failed: Vec<_> = (0..released.len())
        .filter(|number| released[*number].is_err())
        .collect();
    assert_eq!(failed, [20, 21, 22], "{released:?}");
    let _writer = within(SOON, "the writer", writer).await.unwrap().unwrap();
    let left = server.cli(&["KEYS", "lock:job:*"]);
    let mut left: Vec<_> = left.lines().collect();
    left.sort_unstable();
    assert_eq!(left, ["lock:job:21", "lock:job:22", "lock:job:30", "lock:job:9"]);
    stays.release().await.unwrap();
}

#[tokio::test]
async fn forbidden_key_fails_only_its_own_request_in_batch() {
    let (server, manager) = redis().await;
    let read = |key: String| manager.lock(key).shared().ttl(LONG).acquire();
    let keys = (0..LEASES).map(|number| format!("{}:{number}", if number == 20 { "secret" } else { "job" }));
    let guards = try_join_all(keys.clone().map(read)).await.unwrap();
    server.cli(&[
        "ACL",
        "SETUSER",
        "default",
        "resetkeys",
        "~lock:job:*",
        "~lock:distributed-lock:*",
    ]);
    let released = join_all(guards.into_iter().map(|guard| guard.release())).await;
    let failed: Vec<_> = (0..LEASES).filter(|number| released[*number].is_err()).collect();
    assert_eq!(failed, [20], "{released:?}");
    let acquired = join_all(keys.map(read)).await;
    let failed: Vec<_> = (0..LEASES).filter(|number| acquired[*number].is_err()).collect();
    assert_eq!(failed, [20], "{acquired:?}");
}

#[tokio::test]
async fn cancelled_unsent_acquire_sends_no_release() {
    // On a busy machine, the acquire may be written to a connection that is then replaced.
    for _attempt in 0..5 {
        if !sends_release_without_acquire().await {
            return;
        }
    }
    panic!("the release was sent each time");
}

async fn sends_release_without_acquire() -> bool {
    /// The maximum number of acquires in flight on a connection.
    const IN_FLIGHT: usize = 4_096;
    let fixture = Fixture::remote(Topology::Redis, ms(1)).await;
    let (server, proxy, locks) = (fixture.server().unwrap(), &fixture.proxies()[0], fixture.manager());
    let call = |key: &str| locks.lock(key).ttl(LONG).acquire();
    proxy.freeze();
    let mut sent: Vec<_> = (0..IN_FLIGHT)
        .map(|number| call(&format!("job:{number}")).boxed())
        .collect();
    sent.retain_mut(|call| unconstrained(call).now_or_never().is_none());
    drop(timeout(ms(200), call("unsent")).await);
    drop(sent);
    proxy.thaw();
    // `inspect` uses the same connection, so its reply shows that all sent acquires have run.
    // It waits behind them, and may time out on a busy machine.
    eventually("inspect replies", TIMEOUT, async || locks.inspect("job").await.is_ok()).await;
    eventually("all locks are free", TIMEOUT, async || {
        !server.keys().iter().any(|key| key.starts_with("lock:job:"))
    })
    .await;
    // On a busy machine, an earlier acquire may time out and make room.
    let was_sent = proxy.requests_with("SET\r\n$11\r\nlock:unsent") > 0;
    !was_sent && proxy.requests_with("lock:unsent") > 0
}

#[tokio::test]
async fn distant_connection_sends_release_script_once() {
    let server = RedisServer::start();
    let proxy = lock_tests::Proxy::to(&server);
    let locks = lock_runtime::LockManager::connect(proxy.url()).await.unwrap();
    // The first acquire creates the stream of fencing tokens.
    let _first = locks.lock("first").acquire().await.unwrap();
    let call = |number| locks.lock(format!("job:{number}")).wait(TIMEOUT).run(async {});
    proxy.set_rtt(ms(250));
    let calls = lock_tests::at_rate(100, 30, call).await;
    assert!(calls.iter().all(|call| call.output.is_ok()));
    locks.shutdown(Duration::ZERO).await;
    // On a busy machine, a stalled connection may be replaced.
    let copies = proxy.requests_with("local keys_per_lock");
    assert!((1..=proxy.connections()).contains(&copies), "{copies} copies");
}
