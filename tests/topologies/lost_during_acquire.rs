//! A server loses a lock in the middle of an acquire that needs several requests. Two holders of a
//! key must still get different fencing tokens.

use std::slice::from_ref;

use lock_runtime::{Fence, LockManager, LockRequest};
use lock_tests::{ClusterGroup, Proxy, RedisServer, RedlockGroup, TIMEOUT, eventually, spawn, within};
use tokio::task::JoinHandle;

use crate::support::{manager, redis_key, two_managers};

/// A time far ahead of all clocks, in ms since 1970, so that only the counters decide the tokens.
const FUTURE: u64 = 4_000_000_000_000;

/// Returns a manager with its own proxy in front of each server.
async fn behind_proxies(group: &RedlockGroup, owner: &str) -> (LockManager, Vec<Proxy>) {
    let proxies: Vec<_> = group.members.iter().map(|server| Proxy::to(server)).collect();
    let addresses: Vec<_> = proxies.iter().map(|to| format!("127.0.0.1:{}", to.port())).collect();
    let locks = manager(&format!("redlock://{}", addresses.join(",")), owner).await;
    // Connects and loads the scripts, so that each later step is one request.
    for round in 0..2 {
        let keys = ["warm", "up"].map(|word| format!("{word}:{owner}:{round}"));
        let guard = locks.lock_all(keys.clone()).wait(TIMEOUT).acquire().await.unwrap();
        // An acquire waits only for a majority.
        let has_all = |server: &RedisServer| keys.iter().all(|key| server.exists(&redis_key(key)));
        eventually("each server has voted", TIMEOUT, async || {
            group.members.iter().all(has_all)
        })
        .await;
        guard.release().await.unwrap();
    }
    (locks, proxies)
}

/// Acquires and releases in a task, and returns the fencing token.
fn acquire_and_release(request: LockRequest) -> JoinHandle<Fence> {
    spawn(async move {
        let guard = within(TIMEOUT, "a turn", request.wait(TIMEOUT).acquire())
            .await
            .unwrap();
        let fence = guard.fence();
        // Ignore the error, because some tests delete the lock on purpose.
        drop(guard.release().await);
        fence
    })
}

/// Makes the next acquire store its fencing token with a second request.
fn set_counters_ahead(group: &RedlockGroup) {
    for member in &group.members {
        member.cli(&["SET", "lock:distributed-lock:fence", &(FUTURE * 1_000).to_string()]);
    }
}

fn freeze_before_the(number: usize, key: &str, proxies: &[Proxy]) {
    for proxy in proxies {
        proxy.freeze_before_the(number, &redis_key(key));
    }
}

/// Holds back the third server's vote. Freezes the other two servers before their `number`th request
/// for `key`, which is the one that stores the fencing token.
fn delay_last_vote(group: &RedlockGroup, proxies: &[Proxy], number: usize, key: &str) {
    set_counters_ahead(group);
    proxies[2].freeze();
    freeze_before_the(number, key, &proxies[..2]);
}

async fn until_frozen(proxies: &[Proxy]) {
    eventually("the request is sent", TIMEOUT, async || {
        proxies.iter().all(Proxy::is_frozen)
    })
    .await;
}

async fn lose(key: &str, servers: &[RedisServer]) {
    for server in servers {
        eventually("the lock is lost", TIMEOUT, async || {
            server.cli(&["DEL", &redis_key(key)]) == "1"
        })
        .await;
    }
}

#[tokio::test]
async fn redlock_fences_stay_unique_when_key_is_lost_mid_acquire() {
    let group = RedlockGroup::start(3);
    let (one, to_one) = behind_proxies(&group, "one").await;
    let (two, to_two) = behind_proxies(&group, "two").await;
    set_counters_ahead(&group);
    freeze_before_the(1, "second", &to_one);
    // Otherwise a slow proxy could read the requests for both keys at once, and freeze both.
    to_one.iter().for_each(Proxy::hold_back);
    let both = acquire_and_release(one.lock_all(["first", "second"]));
    eventually("each proxy has read the first request", TIMEOUT, async || {
        to_one.iter().all(|proxy| proxy.requests_with(&redis_key("first")) > 0)
    })
    .await;
    to_one.iter().for_each(Proxy::let_through);
    until_frozen(&to_one).await;
    lose("first", &group.members).await;
    // Both calls now choose the same fencing token: the one after the lost lock's.
    freeze_before_the(2, "first", &to_two);
    let single = acquire_and_release(two.lock("first"));
    until_frozen(&to_two).await;
    to_one.iter().for_each(Proxy::thaw);
    eventually("the second key has its token", TIMEOUT, async || {
        let counter = group.members[0].get("lock:distributed-lock:fence").unwrap();
        counter.parse::<u64>().unwrap() > FUTURE * 1_000 + 1
    })
    .await;
    to_two.iter().for_each(Proxy::thaw);
    assert_ne!(both.await.unwrap(), single.await.unwrap());
}

#[tokio::test]
async fn redlock_late_vote_does_not_cause_duplicate_fence() {
    let group = RedlockGroup::start(3);
    let (one, proxies) = behind_proxies(&group, "one").await;
    let (two, _to_two) = behind_proxies(&group, "two").await;
    delay_last_vote(&group, &proxies, 2, "job");
    let slow = acquire_and_release(one.lock("job"));
    until_frozen(&proxies).await;
    lose("job", &group.members[..1]).await;
    let quick = acquire_and_release(two.lock("job")).await.unwrap();
    // The slow call now has the lock on the last two servers, but has not received the last one's
    // vote.
    proxies.iter().for_each(Proxy::thaw);
    let slow = slow.await.unwrap();
    assert!(slow > quick, "{slow} after {quick}");
}

#[tokio::test]
async fn redlock_try_acquire_survives_server_hanging_after_vote() {
    let group = RedlockGroup::start(3);
    let (one, proxies) = behind_proxies(&group, "one").await;
    let (two, _to_two) = behind_proxies(&group, "two").await;
    delay_last_vote(&group, &proxies, 2, "job");
    let call = spawn(async move { one.lock("job").try_acquire().await });
    until_frozen(&proxies).await;
    // Raises the counters, so that the last server cannot confirm the call's token.
    acquire_and_release(two.lock("other")).await.unwrap();
    proxies[1..].iter().for_each(Proxy::thaw);
    assert!(call.await.unwrap().unwrap().is_some());
}

/// The first server hangs after its vote, so the third server's late vote must complete the majority.
#[tokio::test]
async fn redlock_late_vote_confirms_fence_of_multi_key_call() {
    let group = RedlockGroup::start(3);
    let (one, proxies) = behind_proxies(&group, "one").await;
    delay_last_vote(&group, &proxies, 3, "first");
    let call = acquire_and_release(one.lock_all(["first", "second"]));
    until_frozen(&proxies).await;
    let counter = group.members[1].get("lock:distributed-lock:fence").unwrap();
    let token: u64 = counter.parse().unwrap();
    // Thaw the third server first, so that its vote arrives before the call decides.
    proxies[2].thaw();
    eventually("the last server has voted", TIMEOUT, async || {
        group.members[2].exists(&redis_key("second"))
    })
    .await;
    proxies[1].thaw();
    assert_eq!(call.await.unwrap().get(), token, "the first attempt succeeds");
}

#[tokio::test]
async fn redlock_retry_does_not_conflict_with_own_failed_attempt() {
    let group = RedlockGroup::start(3);
    let (one, proxies) = behind_proxies(&group, "one").await;
    freeze_before_the(2, "0:first", &proxies);
    let call = |number| one.lock_all(["first", "second"].map(|key| format!("{number}:{key}")));
    let calls: Vec<_> = (0..100).map(|number| spawn(call(number).try_acquire())).collect();
    until_frozen(&proxies).await;
    for member in &group.members {
        let firsts = member.keys().into_iter().filter(|key| key.ends_with(":first"));
        let delete: Vec<_> = ["DEL".to_owned()].into_iter().chain(firsts).collect();
        member.cli(&delete.iter().map(String::as_str).collect::<Vec<_>>());
    }
    proxies.iter().for_each(Proxy::thaw);
    let mut granted = 0;
    for call in calls {
        match call.await.unwrap() {
            Ok(guard) => granted += usize::from(guard.expect("nobody else wants these keys").lease().is_held()),
            // On a busy machine, a call can run out of time before its retry.
            Err(error) => assert!(error.is_unavailable(), "{error}"),
        }
    }
    assert!(granted > 0);
}

#[tokio::test]
async fn cluster_fences_increase_when_key_is_lost_mid_acquire() {
    let mut cluster = ClusterGroup::start();
    let [one, two] = two_managers(&cluster.url()).await;
    let mut nodes = [0, 1];
    let key_on = |node| cluster.key_on(node, &redis_key("account:"));
    nodes.sort_by_key(|node| cluster.slot_of(&key_on(*node)));
    let keys = nodes.map(|node| key_on(node).replacen(&redis_key(""), "", 1));
    acquire_and_release(one.lock_all(keys.clone())).await.unwrap();
    // Set the counters so that both slots would issue the same fencing token.
    for (node, sequence) in nodes.into_iter().zip([1, 2]) {
        let node = cluster.node(node);
        let stream = node.cli(&["KEYS", "lock:distributed-lock:fences*"]);
        node.cli(&["XADD", &stream, &format!("{FUTURE}-{sequence}"), "f", ""]);
    }
    cluster.pause(nodes[1]);
    let both = acquire_and_release(one.lock_all(keys.clone()));
    lose(&keys[0], from_ref(cluster.node(nodes[0]))).await;
    let single = acquire_and_release(two.lock(keys[0].clone())).await.unwrap();
    cluster.resume(nodes[1]);
    let both = both.await.unwrap();
    assert!(both > single, "{both} after {single}");
}
