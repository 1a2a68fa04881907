//! Many waiters on a server with high latency.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{join_all, try_join_all};
use lock_runtime::{LockError, LockManager};
use lock_tests::{
    Backend, Fixture, Proxy, TIMEOUT, Topology, each_backend, eventually, on_each_server, poll_until, until_waited_for,
    within,
};
use tokio::sync::oneshot;

use crate::support::{LONG, Waiter, hold, ms, request, start_waiter};

const RTT: Duration = ms(100);
const CROWD: usize = 150;
/// A third of the time that [`CROWD`] waiters would need with one round trip each.
const BURST_LIMIT: Duration = Duration::from_secs(5);
/// The server dates a position from the moment its request arrives, so a request that is delayed
/// makes its call look younger. This head start outlasts the delays of a busy machine.
const HEAD_START: Duration = Duration::from_secs(5);
const SERVERS: [Topology; 2] = [Topology::Redis, Topology::Postgres];

/// Adds the latency after connecting, to keep the test short.
async fn with_high_latency(topology: Topology) -> Fixture {
    let fixture = Fixture::remote(topology, ms(1)).await;
    fixture.proxies().iter().for_each(|proxy| proxy.set_rtt(RTT));
    fixture
}

async fn until_calls_wait(locks: &LockManager, calls: usize) {
    eventually("the server knows all waiters", TIMEOUT, async || {
        let holder = locks.inspect("job").await.unwrap();
        holder.is_some_and(|holder| holder.waiters() == calls as u64)
    })
    .await;
}

fn readers(locks: &LockManager, count: usize) -> Vec<Waiter> {
    (0..count)
        .map(|_| start_waiter(request(locks).shared().backoff(ms(100), ms(200))))
        .collect()
}

#[tokio::test]
async fn waiting_readers_are_admitted_together() {
    for topology in SERVERS {
        let fixture = with_high_latency(topology).await;
        let writer = hold(fixture.manager()).await;
        let readers = readers(fixture.another_manager(), CROWD);
        until_calls_wait(fixture.manager(), CROWD).await;
        drop(writer);
        within(BURST_LIMIT, topology.name(), try_join_all(readers))
            .await
            .unwrap();
    }
}

#[tokio::test]
async fn waiters_fill_all_free_permits_together() {
    const PERMITS: usize = 120;
    for topology in SERVERS {
        let fixture = with_high_latency(topology).await;
        let writer = hold(fixture.manager()).await;
        let call = || {
            request(fixture.another_manager())
                .permits(PERMITS as u32)
                .backoff(ms(100), ms(200))
        };
        let mut first: Vec<_> = (0..CROWD).map(|_| start_waiter(call())).collect();
        let rest = first.split_off(PERMITS);
        until_calls_wait(fixture.manager(), CROWD).await;
        drop(writer);
        let holders = within(BURST_LIMIT, topology.name(), try_join_all(first)).await.unwrap();
        until_calls_wait(fixture.manager(), CROWD - PERMITS).await;
        let holder = fixture.manager().inspect("job").await.unwrap().unwrap();
        assert_eq!(holder.shared_by(), PERMITS as u64);
        drop(holders);
        within(TIMEOUT, "the rest", try_join_all(rest)).await.unwrap();
    }
}

#[tokio::test]
async fn writer_runs_between_earlier_and_later_readers() {
    each_backend(async |fixture| {
        let (writers, locks) = (fixture.manager(), fixture.another_manager());
        let first = hold(writers).await;
        // More readers could keep a starved server busy until the writer's position expires.
        let early = readers(locks, 3);
        until_calls_wait(writers, 3).await;
        tokio::time::sleep(HEAD_START).await;
        let writer = start_waiter(request(writers).backoff(ms(100), ms(200)));
        until_calls_wait(writers, 4).await;
        let late = readers(locks, 3);
        until_calls_wait(writers, 7).await;
        drop(first);
        let early = within(TIMEOUT, "the early readers", try_join_all(early)).await.unwrap();
        drop(early);
        let writer = within(TIMEOUT, "the writer", writer).await.unwrap();
        let fence = writer.lease().fence();
        drop(writer);
        for reader in within(TIMEOUT, "the late readers", try_join_all(late)).await.unwrap() {
            assert!(reader.lease().fence() > fence);
        }
    })
    .await;
}

/// The server does not know about writers that wait inside the process, so the process itself must
/// keep the reader behind them.
#[tokio::test]
async fn reader_does_not_overtake_writers_of_own_process() {
    const WRITERS: u32 = 12;
    let fixture = with_high_latency(Topology::Postgres).await;
    let trial = async |number: u32| {
        let (written, request) = (AtomicU32::new(0), || {
            fixture.manager().lock(format!("job:{number}")).wait(LONG)
        });
        let write = |_| {
            request().run(async {
                let is_first = written.load(Ordering::Relaxed) == 0;
                tokio::time::sleep(if is_first {
                    HEAD_START
                } else {
                    ms(u64::from(number) * 5)
                })
                .await;
                written.fetch_add(1, Ordering::Relaxed);
            })
        };
        let read = async {
            eventually("writers take turns", TIMEOUT, async || {
                written.load(Ordering::Relaxed) >= 3
            })
            .await;
            request().shared().run(async { written.load(Ordering::Relaxed) }).await
        };
        tokio::try_join!(try_join_all((0..WRITERS).map(write)), read).unwrap().1
    };
    assert_eq!(join_all((0..8).map(trial)).await, [WRITERS; 8]);
}

#[tokio::test]
async fn all_waiters_of_once_get_result_together() {
    for topology in SERVERS {
        let fixture = with_high_latency(topology).await;
        let runs = AtomicU32::new(0);
        let (finish, finished) = oneshot::channel::<()>();
        let finished = Mutex::new(Some(finished));
        let call = |locks| {
            request(locks)
                .backoff(ms(100), ms(200))
                .fingerprint(())
                .run_once(LONG, async {
                    runs.fetch_add(1, Ordering::SeqCst);
                    let finished = finished.lock().unwrap().take();
                    finished.expect("the body runs once").await.map(|()| 7)
                })
        };
        let managers = [fixture.manager(), fixture.another_manager()];
        let mut calls = Box::pin(join_all(managers.into_iter().cycle().take(CROWD).map(call)));
        poll_until(&mut calls, until_calls_wait(fixture.manager(), CROWD - 1)).await;
        finish.send(()).unwrap();
        for result in within(BURST_LIMIT, topology.name(), calls).await {
            assert_eq!(result.unwrap().unwrap(), 7);
        }
        assert_eq!(runs.into_inner(), 1);
    }
}

#[tokio::test]
async fn waiting_processes_read_cached_result_without_acquiring() {
    each_backend(async |fixture| {
        let third = fixture.builder().connect().await.unwrap();
        let (finish, finished) = oneshot::channel::<()>();
        let mut first = Box::pin(
            request(fixture.manager())
                .hold_at_least(LONG)
                .fingerprint(())
                .run_once(LONG, finished),
        );
        let is_held = async || third.inspect("job").await.unwrap().is_some();
        poll_until(&mut first, eventually("the lock is held", TIMEOUT, is_held)).await;
        let wait = |locks| {
            request(locks)
                .fingerprint(())
                .run_once(LONG, async { Err::<(), _>("the body ran again") })
        };
        let mut others = Box::pin(join_all([fixture.another_manager(), &third].map(wait)));
        poll_until(&mut others, until_calls_wait(&third, 2)).await;
        finish.send(()).unwrap();
        first.await.unwrap().unwrap();
        for result in within(TIMEOUT, "the result", others).await {
            result.unwrap().unwrap();
        }
    })
    .await;
}

#[tokio::test]
async fn multi_key_waiters_for_same_key_share_queue_position() {
    each_backend(async |fixture| {
        let (locks, holder) = (fixture.another_manager(), hold(fixture.manager()).await);
        let transfer = |account: usize| locks.lock_all([format!("account:{account}"), "job".to_owned()]);
        let mut calls = Box::pin(try_join_all(
            (0..100).map(|account| transfer(account).wait(LONG).run(async {})),
        ));
        poll_until(&mut calls, until_calls_wait(locks, 100)).await;
        let (impatient, started) = (transfer(100).wait(ms(300)).acquire(), std::time::Instant::now());
        let error = tokio::select! {
            _ = &mut calls => panic!("the lock is held"),
            refused = impatient => refused.unwrap_err(),
        };
        assert!(started.elapsed() >= ms(300));
        assert!(
            matches!(&error, LockError::Conflict { key, .. } if key.as_str() == "job"),
            "{error}"
        );
        assert_eq!(
            locks.inspect("job").await.unwrap().unwrap().waiting_processes().len(),
            1
        );
        drop(holder);
        within(TIMEOUT, "all calls run", calls).await.unwrap();
    })
    .await;
}

#[tokio::test]
async fn waiter_blocked_on_second_key_delays_no_later_waiter() {
    each_backend(async |fixture| {
        let (locks, holder) = (fixture.another_manager(), hold(fixture.manager()).await);
        let other = fixture.manager().lock("other").acquire().await.unwrap();
        let blocked = start_waiter(locks.lock_all(["job", "other"]).wait(LONG));
        until_waited_for(locks, "job").await;
        let behind = start_waiter(locks.lock_all(["job", "free"]).wait(LONG));
        drop(holder);
        drop(within(TIMEOUT, "the call behind it", behind).await.unwrap());
        drop(other);
        drop(within(TIMEOUT, "the blocked call", blocked).await.unwrap());
    })
    .await;
}

#[tokio::test]
async fn waiter_keeps_queue_position_during_cache_hits() {
    let fixture = Fixture::remote(Topology::Postgres, ms(10)).await;
    let (locks, others) = (fixture.manager(), fixture.another_manager());
    let replay = || request(locks).fingerprint(()).run_once(LONG, async { Ok::<_, ()>(()) });
    replay().await.unwrap().unwrap();
    let holder = hold(others).await;
    let refund = start_waiter(request(locks));
    until_calls_wait(others, 1).await;
    let database = fixture.database().unwrap();
    let token = || database.sql("SELECT token FROM distributed_lock.waiter");
    let (position, polls) = (token(), || fixture.proxies()[0].requests_with("waited_ms"));
    let replays = async {
        loop {
            replay().await.unwrap().unwrap();
        }
    };
    let before = polls();
    let has_polled = async || polls() >= before + 3;
    poll_until(replays, eventually("the waiter polls", TIMEOUT, has_polled)).await;
    assert_eq!(token(), position);
    drop(holder);
    drop(within(TIMEOUT, "the waiter", refund).await.unwrap());
}

#[tokio::test]
async fn multi_key_waiters_all_send_requests_during_outage() {
    let fixture = Fixture::remote(Topology::Redis, ms(1)).await;
    let (locks, proxy) = (fixture.another_manager(), &fixture.proxies()[0]);
    let _holder = hold(fixture.manager()).await;
    let _calls = ["a", "b", "c"].map(|own| start_waiter(locks.lock_all(["job", own]).wait(LONG)));
    until_calls_wait(locks, 3).await;
    let requests = || ["lock:a", "lock:b", "lock:c"].map(|own| proxy.requests_with(own));
    let before = requests();
    // Simulate the outage with a full server. Unlike a dead one, it lets the proxy count requests.
    fixture.server().unwrap().cli(&["CONFIG", "SET", "maxmemory", "1"]);
    fixture.server().unwrap().cli(&["FLUSHALL"]);
    let all_send = async || requests().iter().zip(before).all(|(now, before)| *now > before + 2);
    eventually("each call sends requests", TIMEOUT, all_send).await;
}

#[tokio::test]
async fn multi_key_readers_share_position_and_are_admitted_together() {
    for topology in SERVERS {
        let fixture = with_high_latency(topology).await;
        let (locks, holder) = (fixture.another_manager(), hold(fixture.manager()).await);
        let keys = |account| [format!("account:{account}"), "job".to_owned()];
        let report = |account| start_waiter(locks.lock_all(keys(account)).shared().wait(LONG));
        let reports: Vec<_> = (0..CROWD).map(report).collect();
        until_calls_wait(locks, CROWD).await;
        assert_eq!(
            locks.inspect("job").await.unwrap().unwrap().waiting_processes().len(),
            1
        );
        drop(holder);
        within(BURST_LIMIT, topology.name(), try_join_all(reports))
            .await
            .unwrap();
    }
}

#[on_each_server]
#[tokio::test]
async fn concurrent_calls_get_increasing_fences_per_key(backend: Backend) {
    let fixture = Fixture::remote(backend.topology(), ms(10)).await;
    let locks = fixture.manager();
    let call = async |key: usize| {
        let guard = locks.lock(format!("order:{key}")).acquire().await.unwrap();
        let fence = guard.lease().fence();
        guard.release().await.unwrap();
        fence
    };
    let first = join_all((0..200).map(call)).await;
    let second = join_all((0..200).map(call)).await;
    assert!(first.iter().zip(&second).all(|(first, second)| first < second));
    assert!(locks.holders("").next().await.is_none());
}

#[on_each_server]
#[tokio::test]
async fn conflict_takes_one_round_trip(backend: Backend) {
    let server = backend.start();
    let proxy = Proxy::to(&*server);
    let locks = LockManager::connect(proxy.url()).await.unwrap();
    // Load the script that older servers need.
    request(&locks).run(async {}).await.unwrap();
    server.add_foreign_holder("lock:theirs", LONG);
    let error = locks.lock("theirs").wait(Duration::ZERO).acquire().await.unwrap_err();
    assert!((LONG / 2..=LONG).contains(&error.holder().unwrap().remaining()));
    assert_eq!(proxy.requests_with("lock:theirs"), 1);
    assert!(!error.to_string().contains("gave up after"), "{error}");
}

#[on_each_server]
#[tokio::test]
async fn cancelled_acquire_sends_one_release_per_key(backend: Backend) {
    let fixture = Fixture::remote(backend.topology(), ms(10)).await;
    let (locks, proxy) = (fixture.manager(), &fixture.proxies()[0]);
    let requests = |round: &str| {
        let key = |name| format!("{round}:{name}");
        [
            locks.lock(key("a")).shared(),
            locks.lock(key("b")).permits(3),
            locks.lock_all([key("c"), key("d")]),
        ]
    };
    for request in requests("first") {
        // Load the scripts. The body is slow, because only then does the release use a script.
        request.run(tokio::time::sleep(ms(100))).await.unwrap();
    }
    // On a busy machine, a reply could otherwise arrive within the first poll.
    proxy.freeze();
    for request in requests("second") {
        assert!(request.ttl(LONG).acquire().now_or_never().is_none());
    }
    proxy.thaw();
    // The shutdown waits for all releases.
    locks.shutdown(TIMEOUT).await;
    assert!(fixture.another_manager().holders("second:").next().await.is_none());
    for key in ["a", "b", "c", "d"] {
        assert!(proxy.requests_with(&format!("second:{key}")) <= 2, "{key}");
    }
}
