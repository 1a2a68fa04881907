//! A lost wake-up only delays a waiter until its next re-check, and an expiry needs no wake-up.

use std::time::{Duration, Instant};

use lock_runtime::{LockGuard, LockManager};
use lock_tests::{Fixture, Proxy, RedisServer, SOON, TIMEOUT, each_backend, eventually, spawn, within};

use crate::neighbour::Contender;
use crate::support::{
    CriticalSection, LONG, Waiter, all_served, drift, hold, ms, polling_request, request, start_waiter, until_queued,
};

/// A wait without a wake-up: half a second, the usual re-check, and room for a loaded machine.
const RECHECK: Duration = Duration::from_secs(3);

/// Who holds the lock has a way of its own to the server; five wait behind a proxy.
struct Scene {
    server: RedisServer,
    proxy: Proxy,
    guard: LockGuard,
    waiters: Vec<Waiter>,
}

async fn scene() -> Scene {
    let server = RedisServer::start();
    let proxy = Proxy::to(&server);
    let (holder, locks) = (
        LockManager::connect(&server.url()).await.unwrap(),
        LockManager::connect(&proxy.url()).await.unwrap(),
    );
    let guard = hold(&holder).await;
    let waiters = (0..5).map(|_| start_waiter(polling_request(&locks))).collect();
    until_queued(&server, 1).await;
    eventually("they listen", SOON, async || {
        server.cli(&["CLIENT", "LIST", "TYPE", "pubsub"]).lines().count() == 1
    })
    .await;
    Scene {
        server,
        proxy,
        guard,
        waiters,
    }
}

impl Scene {
    /// Releases the lock, and waits until the proxy has kept back what the server says of it.
    async fn released_in_silence(self) -> (RedisServer, Proxy, Vec<Waiter>) {
        let lost = self.proxy.lost_replies();
        // A re-check between the delete and the grant would take the lock, and no message would be
        // sent.
        self.proxy.freeze();
        self.guard.release().await.unwrap();
        eventually("the word of it is lost", SOON, async || {
            self.proxy.lost_replies() > lost
        })
        .await;
        self.proxy.swallow_replies(false);
        self.proxy.thaw();
        (self.server, self.proxy, self.waiters)
    }

    /// Releases the lock; the waiters get it within the bound of a re-check.
    async fn goes_on(self, what: &str) {
        let released = Instant::now();
        self.guard.release().await.unwrap();
        let order = within(RECHECK, what, all_served(self.waiters, &CriticalSection::default())).await;
        println!("{what}: {:?} after the release", released.elapsed());
        assert_eq!(order, [0, 1, 2, 3, 4]);
    }
}

fn kill_subscribers(server: &RedisServer) -> String {
    server.cli(&["CLIENT", "KILL", "TYPE", "pubsub"])
}

#[tokio::test]
async fn waiters_poll_after_subscription_is_killed() {
    for round in 0..5 {
        let scene = scene().await;
        // It cannot come back before the release either.
        scene.proxy.refuse(round % 2 == 0);
        assert_eq!(kill_subscribers(&scene.server), "1", "one subscription for all");
        scene.goes_on("the subscription was killed").await;
    }
}

#[tokio::test]
async fn waiters_acquire_after_subscription_is_killed_repeatedly() {
    let scene = scene().await;
    let start = Instant::now();
    while start.elapsed() < ms(300) {
        kill_subscribers(&scene.server);
        tokio::time::sleep(ms(10)).await;
    }
    scene.goes_on("the subscription was killed again and again").await;
}

#[tokio::test]
async fn waiters_acquire_after_frozen_network_resumes() {
    let scene = scene().await;
    scene.proxy.freeze();
    let Scene {
        server: _server,
        proxy,
        guard,
        waiters,
    } = scene;
    guard.release().await.unwrap();
    let served = spawn(async move { all_served(waiters, &CriticalSection::default()).await });
    tokio::time::sleep(ms(300)).await;
    proxy.thaw();
    let order = within(RECHECK, "the network goes on", served).await.unwrap();
    assert_eq!(order, [0, 1, 2, 3, 4]);
}

#[tokio::test]
async fn waiters_acquire_after_all_replies_are_lost() {
    let scene = scene().await;
    scene.proxy.swallow_replies(true);
    let (_server, proxy, waiters) = scene.released_in_silence().await;
    proxy.cut();
    let order = within(
        RECHECK,
        "a wake-up was lost",
        all_served(waiters, &CriticalSection::default()),
    )
    .await;
    assert_eq!(order, [0, 1, 2, 3, 4]);
}

#[tokio::test]
async fn poll_finds_grant_whose_message_was_lost() {
    let scene = scene().await;
    let connections = scene.proxy.connections();
    scene.proxy.swallow_what_contains("lock:distributed-lock:granted:");
    let (_server, proxy, waiters) = scene.released_in_silence().await;
    let order = within(
        RECHECK,
        "the next look",
        all_served(waiters, &CriticalSection::default()),
    )
    .await;
    assert_eq!(order, [0, 1, 2, 3, 4]);
    assert_eq!(
        proxy.connections(),
        connections,
        "nothing else than the message was lost"
    );
}

#[tokio::test]
async fn waiters_acquire_after_release_during_reconnect() {
    for _ in 0..5 {
        let scene = scene().await;
        scene.proxy.cut();
        scene.goes_on("all connections were cut").await;
    }
}

#[tokio::test]
async fn manager_uses_one_subscription_for_all_keys_and_waiters() {
    let server = RedisServer::start();
    let (holder, locks) = (
        LockManager::connect(&server.url()).await.unwrap(),
        LockManager::connect(&server.url()).await.unwrap(),
    );
    let mut guards = Vec::new();
    let mut waiters = Vec::new();
    for number in 0..50 {
        let key = format!("job:{number}");
        guards.push(holder.lock(&*key).ttl(LONG).acquire().await.unwrap());
        waiters.push(start_waiter(locks.lock(&*key).ttl(LONG).wait(LONG)));
    }
    eventually("all wait", SOON * 4, async || server.queue_length("job:49") == 1).await;
    let subscribers = server.cli(&["CLIENT", "LIST", "TYPE", "pubsub"]);
    assert_eq!(subscribers.lines().count(), 1, "{subscribers}");
    drop(guards);
    for call in waiters {
        drop(within(SOON, "a waiter is woken", call).await.unwrap());
    }
}

#[tokio::test]
async fn subscriptions_grow_neither_with_the_keys_nor_with_the_waiters() {
    const KEYS: usize = 40;
    let server = RedisServer::start();
    let connect = async || LockManager::connect(&server.url()).await.unwrap();
    let (holder, locks) = (connect().await, connect().await);
    let mut guards = Vec::new();
    for number in 0..KEYS {
        let held = holder.lock(format!("job:{number}")).ttl(LONG).acquire();
        guards.push(held.await.unwrap());
    }
    let request = |number| locks.lock(format!("job:{}", number % KEYS)).ttl(LONG).wait(LONG);
    let _waiting: Vec<_> = (0..KEYS * 3).map(|number| start_waiter(request(number))).collect();
    eventually("all wait", TIMEOUT, async || {
        (0..KEYS).all(|number| server.queue_length(&format!("job:{number}")) == 1)
    })
    .await;
    eventually("one connection listens on one channel", SOON, async || {
        let subscribers = server.cli(&["CLIENT", "LIST", "TYPE", "pubsub"]);
        subscribers.lines().count() == 1 && subscribers.contains(" sub=1 ")
    })
    .await;
}

#[tokio::test]
async fn waiter_wakes_promptly_when_dead_holders_lease_expires() {
    let server = RedisServer::start();
    let locks = LockManager::connect(&server.url()).await.unwrap();
    let mut late = Vec::new();
    for _ in 0..3 {
        let mut holder = Contender::start(&server.url(), true).await;
        holder.send("keep job 1000 seldom");
        holder.until_acquired().await;
        let waiters = start_waiter(request(&locks));
        until_queued(&server, 1).await;
        holder.kill();
        let left = server.ttl("lock:job").unwrap();
        let free = Instant::now() + left;
        let guard = within(left + SOON, "the expiry wakes", waiters).await.unwrap();
        late.push(Instant::now().saturating_duration_since(free));
        guard.release().await.unwrap();
    }
    println!("after the expiry of a dead holder's lease: {late:?}");
    // One that a busy machine delays is no evidence; all are.
    assert!(late.iter().min().unwrap() < &ms(250), "{late:?}");
}

#[tokio::test]
async fn waiter_wakes_at_expiry_of_holder_that_acquired_meanwhile() {
    let server = RedisServer::start();
    let locks = LockManager::connect(&server.url()).await.unwrap();
    let guard = hold(&LockManager::connect(&server.url()).await.unwrap()).await;
    let mut holder = Contender::start(&server.url(), true).await;
    holder.send("keep job 1500 seldom");
    until_queued(&server, 1).await;
    let waiters = start_waiter(request(&locks));
    until_queued(&server, 2).await;
    guard.release().await.unwrap();
    holder.until_acquired().await;
    holder.kill();
    let left = server.ttl("lock:job").unwrap();
    drop(within(left + SOON, "the expiry wakes", waiters).await.unwrap());
}

#[tokio::test]
async fn waiters_wake_when_unrenewed_lease_expires_and_not_earlier() {
    each_backend(async |fixture: Fixture| {
        let ttl = ms(1200);
        let before = Instant::now();
        let _holder = fixture
            .another_manager()
            .lock("job")
            .ttl(ttl)
            .never_renew()
            .acquire()
            .await
            .unwrap();
        let waiters = (0..3).map(|_| start_waiter(request(fixture.manager()))).collect();
        let order = within(
            ttl + SOON,
            "the expiry wakes",
            all_served(waiters, &CriticalSection::default()),
        )
        .await;
        assert!(before.elapsed() >= ttl - drift(ttl));
        assert_eq!(order, [0, 1, 2]);
    })
    .await;
}

#[tokio::test]
async fn waiter_wakes_at_expiry_without_active_expiry_on_server() {
    let server = RedisServer::start();
    server.cli(&["DEBUG", "SET-ACTIVE-EXPIRE", "0"]);
    let connect = || LockManager::connect(server.url());
    let (holder, locks) = (connect().await.unwrap(), connect().await.unwrap());
    let ttl = ms(1200);
    let _holder = request(&holder).ttl(ttl).never_renew().acquire().await.unwrap();
    let waiters = start_waiter(request(&locks));
    let guard = within(ttl + SOON, "a timer of its own wakes it", waiters)
        .await
        .unwrap();
    guard.release().await.unwrap();
}

#[tokio::test]
async fn waiter_does_not_acquire_while_holder_keeps_renewing() {
    let server = RedisServer::start();
    let (holder, locks) = (
        LockManager::connect(&server.url()).await.unwrap(),
        LockManager::connect(&server.url()).await.unwrap(),
    );
    let ttl = Duration::from_secs(1);
    let guard = holder.lock("job").ttl(ttl).acquire().await.unwrap();
    let mut waiters = start_waiter(request(&locks));
    let early = tokio::time::timeout(ttl * 3, &mut waiters).await;
    assert!(early.is_err(), "it was let in beside a holder");
    guard.lease().ensure_held().unwrap();
    guard.release().await.unwrap();
    let guard = within(SOON, "the waiter is woken", waiters).await.unwrap();
    guard.release().await.unwrap();
}

#[tokio::test]
async fn release_wakes_waiter_in_namespace_with_space() {
    let server = RedisServer::start();
    let builder = LockManager::builder().url(server.url()).namespace("my shop:");
    let (holder, locks) = (
        builder.clone().connect().await.unwrap(),
        builder.connect().await.unwrap(),
    );
    let guard = hold(&holder).await;
    let rarely = Duration::from_secs(50);
    let waiters = spawn(locks.lock("job").wait(LONG).backoff(rarely, rarely).acquire());
    eventually("it waits", SOON, async || {
        server
            .keys()
            .iter()
            .any(|key| key.contains("distributed-lock:waiters:"))
    })
    .await;
    guard.release().await.unwrap();
    drop(within(SOON, "it is woken", waiters).await.unwrap().unwrap());
}
