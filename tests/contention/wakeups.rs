//! A lost wake-up delays a waiter only until its next poll, and an expiry needs no wake-up.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use lock_runtime::{LockGuard, LockManager};
use lock_tests::{
    Backend, Fixture, Proxy, RedisServer, SOON, Server, TIMEOUT, each_backend, eventually, on_each_server, spawn,
    until_waited_for, within,
};

use crate::contender::Contender;
use crate::support::{
    LONG, Waiter, assert_all_acquire, connect, drift, hold, ms, polling_request, request, start_waiter, until_queued,
};

/// The default backoff of at most 500 ms, plus an allowance for a busy machine.
const RECHECK: Duration = Duration::from_secs(3);

/// Returns a holder that is connected directly, and five waiters behind a proxy.
async fn holder_and_waiters(server: &dyn Server) -> (Proxy, LockGuard, Vec<Waiter>) {
    let proxy = Proxy::to(server);
    let locks = LockManager::connect(&proxy.url()).await.unwrap();
    let guard = hold(&connect(server).await).await;
    let waiters = (0..5).map(|_| start_waiter(polling_request(&locks))).collect();
    until_queued(server, 1).await;
    let is_subscribed = async || server.subscriptions() == 1;
    eventually("the waiters have subscribed", TIMEOUT, is_subscribed).await;
    (proxy, guard, waiters)
}

/// Releases the lock, and waits until the proxy has dropped the resulting message.
async fn release_and_lose_message(proxy: &Proxy, guard: LockGuard) {
    let lost = proxy.lost_replies();
    // Block the waiters' polls. A poll could take the lock during the release, and then no message
    // would be sent.
    proxy.freeze();
    guard.release().await.unwrap();
    eventually("the message is lost", SOON, async || proxy.lost_replies() > lost).await;
    proxy.swallow_replies(false);
    proxy.thaw();
}

#[on_each_server]
#[tokio::test]
async fn waiters_poll_after_subscription_is_killed(backend: Backend) {
    for can_resubscribe in [true, false] {
        let server = backend.start();
        let (proxy, guard, waiters) = holder_and_waiters(&*server).await;
        proxy.refuse(!can_resubscribe);
        assert_eq!(server.cut_subscriptions(), 1, "one subscription for all");
        guard.release().await.unwrap();
        assert_all_acquire(RECHECK, waiters).await;
    }
}

#[on_each_server]
#[tokio::test]
async fn waiters_acquire_after_subscription_is_killed_repeatedly(backend: Backend) {
    let server = backend.start();
    let (_proxy, guard, waiters) = holder_and_waiters(&*server).await;
    let start = Instant::now();
    while start.elapsed() < ms(300) {
        server.cut_subscriptions();
        tokio::time::sleep(ms(10)).await;
    }
    guard.release().await.unwrap();
    assert_all_acquire(RECHECK, waiters).await;
}

#[on_each_server]
#[tokio::test]
async fn waiters_acquire_after_frozen_network_resumes(backend: Backend) {
    let server = backend.start();
    let (proxy, guard, waiters) = holder_and_waiters(&*server).await;
    proxy.freeze();
    guard.release().await.unwrap();
    tokio::time::sleep(ms(300)).await;
    proxy.thaw();
    assert_all_acquire(RECHECK, waiters).await;
}

#[on_each_server]
#[tokio::test]
async fn waiters_acquire_after_all_replies_are_lost(backend: Backend) {
    let server = backend.start();
    let (proxy, guard, waiters) = holder_and_waiters(&*server).await;
    proxy.swallow_replies(true);
    release_and_lose_message(&proxy, guard).await;
    proxy.cut();
    assert_all_acquire(RECHECK, waiters).await;
}

#[on_each_server]
#[tokio::test]
async fn waiter_acquires_by_polling_when_grant_message_is_lost(backend: Backend) {
    let server = backend.start();
    let (proxy, guard, waiters) = holder_and_waiters(&*server).await;
    let connections = proxy.connections();
    proxy.swallow_what_contains(match backend {
        Backend::Redis => "lock:distributed-lock:granted:",
        Backend::Postgres => "distributed_lock\0",
    });
    release_and_lose_message(&proxy, guard).await;
    assert_all_acquire(RECHECK, waiters).await;
    assert_eq!(proxy.connections(), connections, "the manager reconnected");
}

#[on_each_server]
#[tokio::test]
async fn waiters_acquire_after_release_during_reconnect(backend: Backend) {
    for _ in 0..3 {
        let server = backend.start();
        let (proxy, guard, waiters) = holder_and_waiters(&*server).await;
        proxy.cut();
        guard.release().await.unwrap();
        assert_all_acquire(RECHECK, waiters).await;
    }
}

#[tokio::test]
async fn manager_uses_one_subscription_for_all_keys_and_waiters() {
    const KEYS: usize = 40;
    let server = RedisServer::start();
    let (holder, locks) = (connect(&server).await, connect(&server).await);
    let key = |number: usize| format!("job:{}", number % KEYS);
    let guards = join_all((0..KEYS).map(|number| holder.lock(key(number)).ttl(LONG).acquire())).await;
    let call = |number| spawn(locks.lock(key(number)).ttl(LONG).wait(LONG).run(async {}));
    let waiters: Vec<_> = (0..KEYS * 3).map(call).collect();
    let all_wait = async || (0..KEYS).all(|number| server.queue_length(&key(number)) == 1);
    eventually("each key has a waiter", TIMEOUT, all_wait).await;
    eventually("one connection listens on one channel", SOON, async || {
        let subscribers = server.cli(&["CLIENT", "LIST", "TYPE", "pubsub"]);
        subscribers.lines().count() == 1 && subscribers.contains(" sub=1 ")
    })
    .await;
    drop(guards);
    for waiter in waiters {
        within(SOON, "a waiter", waiter).await.unwrap().unwrap();
    }
}

#[on_each_server]
#[tokio::test]
async fn waiter_wakes_promptly_when_dead_holders_lease_expires(backend: Backend) {
    let server = backend.start();
    let locks = connect(&*server).await;
    let mut late = Vec::new();
    for _ in 0..3 {
        let mut holder = Contender::start(&server.url(), true).await;
        holder.send("keep job 1000 seldom");
        holder.until_acquired().await;
        let waiter = start_waiter(request(&locks));
        until_queued(&*server, 1).await;
        holder.kill();
        let left = server.remaining("lock:job").unwrap();
        let free = Instant::now() + left;
        let guard = within(left + SOON, "the waiter", waiter).await.unwrap();
        late.push(Instant::now().saturating_duration_since(free));
        guard.release().await.unwrap();
    }
    // A busy machine may delay any one round, so the fastest round counts.
    assert!(late.iter().min().unwrap() < &ms(250), "{late:?}");
}

#[on_each_server]
#[tokio::test]
async fn waiter_wakes_when_lease_of_next_holder_expires(backend: Backend) {
    let server = backend.start();
    let locks = connect(&*server).await;
    let guard = hold(&connect(&*server).await).await;
    let mut holder = Contender::start(&server.url(), true).await;
    holder.send("keep job 1500 seldom");
    until_queued(&*server, 1).await;
    let waiter = start_waiter(request(&locks));
    until_queued(&*server, 2).await;
    guard.release().await.unwrap();
    holder.until_acquired().await;
    holder.kill();
    let left = server.remaining("lock:job").unwrap();
    drop(within(left + SOON, "the waiter", waiter).await.unwrap());
}

#[tokio::test]
async fn waiters_wake_when_unrenewed_lease_expires_and_not_earlier() {
    each_backend(async |fixture: Fixture| {
        let ttl = ms(1200);
        let before = Instant::now();
        let holder = fixture.another_manager().lock("job").ttl(ttl).never_renew();
        let _guard = holder.acquire().await.unwrap();
        let waiters = (0..3).map(|_| start_waiter(request(fixture.manager()))).collect();
        assert_all_acquire(ttl + SOON, waiters).await;
        assert!(before.elapsed() >= ttl - drift(ttl));
    })
    .await;
}

#[tokio::test]
async fn waiter_wakes_even_if_redis_expires_keys_lazily() {
    let server = RedisServer::start();
    server.cli(&["DEBUG", "SET-ACTIVE-EXPIRE", "0"]);
    let (holder, locks) = (connect(&server).await, connect(&server).await);
    let ttl = ms(1200);
    let _holder = request(&holder).ttl(ttl).never_renew().acquire().await.unwrap();
    let waiter = start_waiter(request(&locks));
    let guard = within(ttl + SOON, "the waiter", waiter).await.unwrap();
    guard.release().await.unwrap();
}

#[on_each_server]
#[tokio::test]
async fn waiter_does_not_acquire_while_holder_keeps_renewing(backend: Backend) {
    let server = backend.start();
    let (holder, locks) = (connect(&*server).await, connect(&*server).await);
    let ttl = Duration::from_secs(1);
    let guard = holder.lock("job").ttl(ttl).acquire().await.unwrap();
    let mut waiter = start_waiter(request(&locks));
    let early = tokio::time::timeout(ttl * 3, &mut waiter).await;
    assert!(early.is_err(), "the waiter acquired a held lock");
    guard.lease().ensure_held().unwrap();
    guard.release().await.unwrap();
    let guard = within(SOON, "the waiter is woken", waiter).await.unwrap();
    guard.release().await.unwrap();
}

#[on_each_server]
#[tokio::test]
async fn release_wakes_waiter_in_namespace_with_space(backend: Backend) {
    let server = backend.start();
    let builder = LockManager::builder().url(server.url()).namespace("my shop:");
    let (holder, locks) = (
        builder.clone().connect().await.unwrap(),
        builder.connect().await.unwrap(),
    );
    let guard = hold(&holder).await;
    let rarely = Duration::from_secs(50);
    let waiter = spawn(locks.lock("job").wait(LONG).backoff(rarely, rarely).acquire());
    until_waited_for(&holder, "job").await;
    guard.release().await.unwrap();
    drop(within(SOON, "the waiter", waiter).await.unwrap().unwrap());
}
