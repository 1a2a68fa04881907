//! No waiter is overtaken forever, and no waiter blocks the others forever.

use std::future::Future;
use std::sync::atomic::{AtomicUsize, Ordering};

use futures_util::future::join_all;
use lock_runtime::LockManager;
use lock_tests::{
    Backend, Fixture, Proxy, RedisServer, Replication, TIMEOUT, Topology, each_backend, eventually, on_each_server,
    poll_until, until_waited_for, within,
};
use tokio::time::sleep;

use crate::support::{LONG, hold, ms, request, start_waiter};

/// Runs `call` in a loop, and counts how often it has finished.
async fn run_forever<F: Future>(ends: &AtomicUsize, call: impl Fn() -> F) {
    loop {
        call().await;
        ends.fetch_add(1, Ordering::SeqCst);
    }
}

async fn use_key(locks: &LockManager, key: &str) {
    let body = async { sleep(ms(30)).await };
    locks.lock(key).wait(LONG).run(body).await.unwrap();
}

async fn until_busy(ends: &AtomicUsize) {
    eventually("the keys are busy", TIMEOUT, async || ends.load(Ordering::SeqCst) > 20).await;
}

async fn four_busy_keys(fixture: Fixture) {
    const KEYS: [&str; 4] = ["d", "b", "c", "a"];
    let (managers, ends) = ([fixture.manager(), fixture.another_manager()], &AtomicUsize::new(0));
    let callers = KEYS
        .into_iter()
        .flat_map(|key| managers.map(|locks| run_forever(ends, move || use_key(locks, key))));
    poll_until(join_all(callers), async {
        until_busy(ends).await;
        for _ in 0..2 {
            let all = managers[0].lock_all(KEYS).wait(LONG).run(async {});
            within(TIMEOUT, "all four keys", all).await.unwrap();
        }
    })
    .await;
}

#[tokio::test]
async fn call_for_four_busy_keys_does_not_starve() {
    each_backend(four_busy_keys).await;
    four_busy_keys(Fixture::remote(Topology::Cluster, ms(2)).await).await;
}

#[tokio::test]
async fn key_reserved_by_multi_key_waiter_does_not_deadlock_nested_call() {
    async fn nested(locks: &LockManager) {
        let body = async {
            sleep(ms(30)).await;
            within(TIMEOUT, "the nested call", use_key(locks, "a")).await;
        };
        locks.lock("b").wait(LONG).run(body).await.unwrap();
    }
    each_backend(async |fixture| {
        let (managers, ends) = ([fixture.manager(), fixture.another_manager()], &AtomicUsize::new(0));
        let nesting = join_all(managers.map(|locks| run_forever(ends, move || nested(locks))));
        let others = join_all(managers.map(|locks| run_forever(ends, move || use_key(locks, "a"))));
        poll_until(async { tokio::join!(nesting, others) }, async {
            until_busy(ends).await;
            let both = managers[0].lock_all(["a", "b"]).wait(LONG).run(async {});
            within(TIMEOUT, "both keys", both).await.unwrap();
        })
        .await;
    })
    .await;
}

#[tokio::test]
async fn later_reader_does_not_overtake_writer_with_min_replicas() {
    let replication = Replication::start(1);
    let builder = LockManager::builder().url(replication.master.url()).min_replicas(1);
    let locks = builder.connect().await.unwrap();
    let reader = request(&locks).shared().acquire().await.unwrap();
    let writer = start_waiter(request(&locks));
    until_waited_for(&locks, "job").await;
    assert!(locks.lock("job").shared().try_acquire().await.unwrap().is_none());
    drop(reader);
    drop(within(TIMEOUT, "the writer", writer).await.unwrap());
}

#[tokio::test]
async fn cluster_waiter_does_not_reserve_free_key_of_same_slot() {
    let fixture = Fixture::remote(Topology::Cluster, ms(1)).await;
    let (locks, other) = (fixture.manager(), fixture.another_manager());
    let _holder = other.lock("{slot}a").ttl(LONG).acquire().await.unwrap();
    let _all = start_waiter(locks.lock_all(["{slot}a", "{slot}b", "other"]).wait(LONG));
    until_waited_for(other, "{slot}a").await;
    within(TIMEOUT, "the free key", use_key(other, "{slot}b")).await;
}

#[tokio::test(start_paused = true)]
async fn simultaneous_multi_key_waiters_do_not_block_each_other() {
    let fixture = Fixture::memory().await;
    let (one, two) = (fixture.manager(), fixture.another_manager());
    let holder = one.lock("a").acquire().await.unwrap();
    // `first` is refused by `b` only after `second` has joined that queue.
    let first = start_waiter(one.lock_all(["a", "b"]).wait(LONG));
    tokio::task::yield_now().await;
    let other_holder = two.lock("b").acquire().await.unwrap();
    let second = start_waiter(two.lock_all(["a", "b"]).wait(LONG));
    sleep(ms(100)).await;
    drop((holder, other_holder));
    let began = tokio::time::Instant::now();
    drop(first.await.unwrap());
    drop(second.await.unwrap());
    assert_eq!(began.elapsed(), ms(0));
}

/// The multi-key call joins the queue for `a` when the previous waiter releases, without ever being
/// refused that key.
#[tokio::test]
async fn multi_key_waiter_queued_by_release_does_not_block_nested_call() {
    each_backend(async |fixture| {
        let (locks, other) = (fixture.manager(), fixture.another_manager());
        let b = other.lock("b").ttl(LONG).acquire().await.unwrap();
        let holder = other.lock("a").ttl(LONG).acquire().await.unwrap();
        let first = start_waiter(locks.lock("a").wait(LONG));
        let both = start_waiter(locks.lock_all(["a", "b"]).wait(LONG));
        drop(holder);
        drop(first.await.unwrap());
        until_waited_for(other, "b").await;
        within(TIMEOUT, "the holder of b", use_key(other, "a")).await;
        drop(b);
        drop(within(TIMEOUT, "both keys", both).await.unwrap());
    })
    .await;
}

#[tokio::test]
async fn later_reader_does_not_inherit_position_of_cancelled_reader() {
    each_backend(async |fixture| {
        let (writers, readers) = (fixture.manager(), fixture.another_manager());
        let until_calls_wait = async |calls| {
            let wait = async || writers.inspect("job").await.unwrap().unwrap().waiters() == calls;
            eventually("the server knows the waiters", TIMEOUT, wait).await;
        };
        let reader = || start_waiter(request(readers).shared().backoff(ms(20), ms(50)));
        let holder = hold(writers).await;
        let early = reader();
        until_calls_wait(1).await;
        let writer = start_waiter(request(writers));
        until_calls_wait(2).await;
        // Leave a gap, because the server orders waiters by whole milliseconds and requests take
        // time.
        sleep(ms(300)).await;
        let late = reader();
        until_calls_wait(3).await;
        drop(early);
        until_calls_wait(2).await;
        drop(holder);
        drop(within(TIMEOUT, "the writer", writer).await.unwrap());
        drop(within(TIMEOUT, "the late reader", late).await.unwrap());
    })
    .await;
}

#[on_each_server]
#[tokio::test]
async fn try_acquire_cannot_slip_between_release_and_waiter(backend: Backend) {
    let server = backend.start();
    let proxy = Proxy::to(&*server);
    proxy.set_rtt(ms(10));
    let far = LockManager::connect(&proxy.url()).await.unwrap();
    let near = LockManager::connect(&server.url()).await.unwrap();
    for _ in 0..5 {
        let holder = far.lock("job").ttl(LONG).acquire().await.unwrap();
        let waiter = start_waiter(request(&near).backoff(ms(100), ms(200)));
        until_waited_for(&near, "job").await;
        let impatient = async {
            loop {
                assert!(
                    near.lock("job").try_acquire().await.unwrap().is_none(),
                    "the call overtook the waiter"
                );
            }
        };
        let mut next = None;
        poll_until(impatient, async {
            holder.release().await.unwrap();
            next = Some(within(TIMEOUT, "the waiter", waiter).await.unwrap());
        })
        .await;
        next.unwrap().release().await.unwrap();
    }
}

#[tokio::test]
async fn polling_foreign_client_does_not_starve_with_empty_namespace() {
    for turns in [Some(false), None] {
        let server = RedisServer::start();
        let mut builder = LockManager::builder().url(server.url()).namespace("");
        if let Some(turns) = turns {
            builder = builder.turns_for_pollers(turns);
        }
        let (managers, ends) = (
            join_all([(); 3].map(|()| builder.clone().connect())).await,
            &AtomicUsize::new(0),
        );
        let use_forever = |locks| run_forever(ends, move || use_key(locks, "job"));
        let callers = managers.iter().flatten().map(use_forever);
        poll_until(join_all(callers), async {
            until_busy(ends).await;
            assert_eq!(server.cli(&["KEYS", "*"]).contains(":gap:"), turns.is_none());
            // Poll as the `Lock` class of redis-py does.
            let poll = async {
                while turns.is_none() && server.cli(&["SET", "job", "theirs", "NX", "PX", "100"]) != "OK" {
                    sleep(ms(90)).await;
                }
            };
            within(TIMEOUT, "the turn of the other client", poll).await;
        })
        .await;
    }
}

#[tokio::test]
async fn try_acquire_fails_while_lock_is_reserved_for_pollers() {
    let server = RedisServer::start();
    let connect = || LockManager::builder().url(server.url()).namespace("").connect();
    let (locks, others) = (connect().await.unwrap(), connect().await.unwrap());
    let holder = hold(&locks).await;
    let _waiter = start_waiter(request(&others));
    until_waited_for(&locks, "job").await;
    // Add a queue entry that leaves the lock free for polling clients until after the test.
    let queue = server.cli(&["KEYS", "*waiters*"]);
    server.cli(&["ZADD", &queue, "0", "gap\n9999999999999 0 0 0 0 "]);
    holder.release().await.unwrap();
    assert!(locks.lock("job").try_acquire().await.unwrap().is_none());
}

#[on_each_server]
#[tokio::test]
async fn hold_at_least_callers_do_not_starve_distant_waiter(backend: Backend) {
    let server = backend.start();
    let proxy = Proxy::to(&*server);
    proxy.set_rtt(ms(40));
    let far = LockManager::connect(&proxy.url()).await.unwrap();
    let near = LockManager::connect(&server.url()).await.unwrap();
    let ends = &AtomicUsize::new(0);
    let impatient = run_forever(ends, async || {
        drop(near.lock("job").hold_at_least(ms(200)).try_acquire().await.unwrap());
    });
    poll_until(impatient, async {
        until_busy(ends).await;
        for request in [request(&far), request(&far).shared()] {
            within(TIMEOUT, "the waiter", request.run(async {})).await.unwrap();
        }
    })
    .await;
}

/// New readers overtake a writer until it is queued. That must take at most two requests, even if the
/// server has not cached the writer's script.
#[tokio::test]
async fn writer_joins_wait_queue_within_two_requests() {
    let fixture = Fixture::redis().await;
    let (readers, proxy) = (fixture.manager(), Proxy::to(fixture.server().unwrap()));
    let _reader = request(readers).shared().acquire().await.unwrap();
    let writers = fixture.builder().url(proxy.url()).connect().await.unwrap();
    // The surrounding CRLFs match the lock's key, but not a channel name that contains it.
    proxy.freeze_after_the(2, "\r\nlock:job\r\n");
    poll_until(request(&writers).acquire(), until_waited_for(readers, "job")).await;
    assert!(readers.lock("job").shared().try_acquire().await.unwrap().is_none());
}

/// The value of a shared lock names its first reader, also after that reader has left.
#[on_each_server]
#[tokio::test]
async fn conflict_does_not_name_reader_that_has_released(backend: Backend) {
    let server = backend.start();
    let fixture = Fixture::on(&*server).await;
    let gone = fixture.builder().owner("gone").connect().await.unwrap();
    let first = request(&gone).shared().acquire().await.unwrap();
    let _second = request(fixture.manager()).shared().acquire().await.unwrap();
    first.release().await.unwrap();
    let proxy = Proxy::to(&*server);
    let writers = fixture.builder().url(proxy.url()).connect().await.unwrap();
    proxy.set_rtt(ms(80));
    let _patient = start_waiter(request(&writers));
    // This call times out after the first reply to `_patient`, but before the second.
    let error = request(&writers).wait(ms(120)).acquire().await.unwrap_err();
    assert!(!error.to_string().contains("gone"), "{error}");
}
