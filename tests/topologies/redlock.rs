//! `redlock://`: when a lock is granted, and when it is refused.

use std::time::Duration;

use lock_runtime::{LockError, LockManager, distributed_lock};
use lock_tests::traces::Traces;
use lock_tests::{Proxy, RedisServer, RedlockGroup, SOON, TIMEOUT, eventually, spawn, within};

use crate::support::{
    CALL_LIMIT, LONG, acquire_when_available, assert_acquires, assert_conflict, assert_release_wakes,
    assert_unavailable, lock_keys, manager, two_managers, until_lock_is_on, until_no_lock_is_left, warm_manager,
};

#[tokio::test]
async fn lock_is_on_every_server_until_release() {
    let group = RedlockGroup::start(3);
    let [one, two] = two_managers(&group.url()).await;
    let guard = one.lock("job").acquire().await.unwrap();
    until_lock_is_on(&group, &[0, 1, 2]).await;
    let values: Vec<_> = group.members.iter().map(|member| member.get("lock:job")).collect();
    assert!(values.iter().all(|value| *value == values[0]), "{values:?}");
    let (token, labels) = values[0].as_deref().unwrap().split_once(' ').unwrap();
    assert_eq!((token.len(), labels.split('\t').next()), (36, Some("one")));
    for member in &group.members {
        assert!(member.ttl("lock:job").is_some_and(|ttl| ttl <= LONG));
    }
    assert_conflict(&two, "job").await;
    within(SOON, "release", guard.release()).await.unwrap();
    until_no_lock_is_left(&group.members).await;
    assert_acquires(&two, "job").await;
}

#[tokio::test]
async fn builder_accepts_tcp_and_unix_socket_urls() {
    let group = RedlockGroup::start(3);
    let mut urls = group.urls();
    urls[1] = group.members[1].unix_url();
    let one = LockManager::builder().redlock(urls).connect().await.unwrap();
    let two = manager(&group.url(), "two").await;
    let _guard = one.lock("job").acquire().await.unwrap();
    assert_conflict(&two, "job").await;
}

#[tokio::test]
async fn url_database_applies_to_all_servers() {
    let group = RedlockGroup::start(3);
    let manager = manager(&format!("{}/2", group.url()), "one").await;
    let _guard = manager.lock("job").acquire().await.unwrap();
    assert!(group.members.iter().all(|member| lock_keys(member).is_empty()));
}

#[tokio::test]
async fn calls_stay_fast_while_minority_is_dead_or_hung() {
    for fault in [RedisServer::kill, |server: &mut RedisServer| server.pause()] {
        let mut group = RedlockGroup::start(5);
        let [one, two] = two_managers(&group.url()).await;
        group.members[..2].iter_mut().for_each(fault);
        // If each call waited a second for the faulty servers, fifty would time out.
        let calls = async {
            for number in 0..50 {
                assert_acquires(&one, &format!("job:{number}")).await;
            }
        };
        within(TIMEOUT, "fifty calls in a row", calls).await;
        let _guard = one.lock("job").acquire().await.unwrap();
        assert_conflict(&two, "job").await;
    }
}

#[tokio::test]
async fn far_server_decides_while_another_is_dead() {
    let mut group = RedlockGroup::behind_proxies(3);
    let locks = warm_manager(&group).await;
    group.members[0].kill();
    group.proxy(2).set_rtt(Duration::from_millis(250));
    // The second call also needs the second request for its fencing token.
    for request in [locks.lock("job"), locks.lock_all(["a", "b"])] {
        let guard = request.wait(TIMEOUT).acquire().await.unwrap();
        guard.extend().await.unwrap();
        drop(guard);
    }
}

#[tokio::test]
async fn new_far_server_is_admitted_while_another_hangs() {
    let group = RedlockGroup::behind_proxies(3);
    let locks = LockManager::builder()
        .url(group.url())
        .default_ttl(Duration::from_secs(3));
    group.members[0].pause();
    group.proxy(2).set_rtt(Duration::from_millis(250));
    let locks = locks.connect_lazy().unwrap();
    locks.lock("job").wait(TIMEOUT * 2).run(async {}).await.unwrap();
}

#[tokio::test]
async fn listing_waits_for_far_server_that_decides() {
    let group = RedlockGroup::behind_proxies(3);
    let locks = warm_manager(&group).await;
    let _guard = locks.lock("job").ttl(TIMEOUT * 10).acquire().await.unwrap();
    until_lock_is_on(&group, &[0, 1, 2]).await;
    group.members[0].cli(&["DEL", "lock:job"]);
    group.proxy(2).set_rtt(Duration::from_millis(250));
    let is_listed = async || matches!(locks.holders("").next().await, Some(Ok(_)));
    eventually("the lock is listed", TIMEOUT, is_listed).await;
}

#[tokio::test]
async fn hung_server_timeout_scales_with_short_ttl() {
    let group = RedlockGroup::behind_proxies(3);
    let manager = manager(&group.url(), "one").await;
    assert_acquires(&manager, "warm-up").await;
    // The second server refuses to write, so the vote of the hung server would decide.
    group.proxy(2).freeze();
    group.members[1].cli(&["CONFIG", "SET", "maxmemory", "1"]);
    let request = manager.lock("job").ttl(Duration::from_millis(500)).wait(CALL_LIMIT);
    assert!(request.acquire().await.unwrap_err().is_unavailable());
    // Each attempt sends an acquire and a release. A fixed timeout of 1 s would allow only five attempts.
    let requests = group.proxy(0).requests_with("lock:job");
    assert!(requests > 12, "{requests} requests");
}

#[tokio::test]
async fn acquire_with_hung_majority_fails_and_leaves_no_key() {
    let group = RedlockGroup::start(3);
    let manager = warm_manager(&group).await;
    group.members[0].pause();
    group.members[1].pause();
    assert_unavailable(&manager, "job").await;
    let wait = Duration::from_secs(1);
    let call = manager.lock("another").wait(wait).acquire();
    let error = within(wait * 2, "a short wait", call).await.unwrap_err();
    assert!(error.is_unavailable(), "{error:?}");
    group.members[..2].iter().for_each(RedisServer::resume);
    manager.lock("job").wait(TIMEOUT).run(async {}).await.unwrap();
    until_no_lock_is_left(&group.members).await;
}

#[tokio::test]
async fn dead_majority_returns_unavailable_instead_of_conflict() {
    let mut group = RedlockGroup::start(5);
    let [one, two] = two_managers(&group.url()).await;
    let _guard = one.lock("job").acquire().await.unwrap();
    for member in 0..3 {
        group.members[member].kill();
    }
    assert_unavailable(&two, "job").await;
    assert_unavailable(&two, "free").await;
}

#[tokio::test]
async fn refused_attempt_leaves_no_key() {
    let group = RedlockGroup::start(3);
    let manager = manager(&group.url(), "one").await;
    for member in 0..2 {
        group.members[member].cli(&["SET", "lock:job", "foreign", "PX", "600000"]);
    }
    assert_conflict(&manager, "job").await;
    until_lock_is_on(&group, &[0, 1]).await;
    assert_eq!(group.members[0].get("lock:job").as_deref(), Some("foreign"));
}

#[tokio::test]
async fn failed_attempt_leaves_no_key() {
    let group = RedlockGroup::start(3);
    let manager = manager(&group.url(), "one").await;
    for member in 0..2 {
        group.members[member].cli(&["CONFIG", "SET", "maxmemory", "1"]);
    }
    assert_unavailable(&manager, "job").await;
    until_no_lock_is_left(&group.members).await;
}

#[tokio::test]
async fn foreign_key_on_minority_does_not_block_acquire() {
    let group = RedlockGroup::start(3);
    let manager = manager(&group.url(), "one").await;
    group.members[2].cli(&["SET", "lock:job", "foreign", "PX", "600000"]);
    let guard = manager.lock("job").acquire().await.unwrap();
    guard.release().await.unwrap();
    until_lock_is_on(&group, &[2]).await;
    assert_eq!(group.members[2].get("lock:job").as_deref(), Some("foreign"));
}

#[tokio::test]
async fn non_string_key_on_majority_returns_wrong_type() {
    let group = RedlockGroup::start(3);
    let manager = manager(&group.url(), "one").await;
    for member in 0..2 {
        group.members[member].cli(&["RPUSH", "lock:job", "a"]);
    }
    let error = manager.lock("job").try_acquire().await.unwrap_err();
    assert!(matches!(error, LockError::WrongType { .. }), "{error:?}");
    assert_eq!(group.members[0].cli(&["LRANGE", "lock:job", "0", "-1"]), "a");
}

#[tokio::test]
async fn release_wakes_waiter_with_or_without_dead_minority() {
    let mut group = RedlockGroup::start(3);
    let managers = two_managers(&group.url()).await;
    assert_release_wakes(&managers, "first", &group.members, 2).await;
    group.members[0].kill();
    assert_release_wakes(&managers, "second", &group.members[1..], 1).await;
}

#[distributed_lock(key = "sweep:<round>", on_conflict = "skip", manager = locks)]
async fn sweep(locks: &LockManager, round: u32) -> Result<Option<()>, LockError> {
    Ok(Some(()))
}

#[tokio::test]
async fn one_caller_wins_split_vote_while_server_is_dead() {
    let (mut group, traces) = (RedlockGroup::start(3), Traces::of_process());
    let replica = async |near: usize| {
        let rtt = |member| Duration::from_millis(if member == near { 0 } else { 12 });
        let proxies: Vec<_> = (0..2)
            .map(|member| Proxy::with_rtt(group.members[member].port(), rtt(member)))
            .collect();
        let urls = proxies.iter().map(Proxy::url).chain([group.members[2].url()]);
        let locks = LockManager::builder().redlock(urls).connect().await.unwrap();
        acquire_when_available(&locks, "warm-up").await.release().await.unwrap();
        (proxies, locks)
    };
    let replicas = [replica(0).await, replica(1).await];
    group.members[2].kill();
    for round in 0..20 {
        let (one, other) = tokio::join!(sweep(&replicas[0].1, round), sweep(&replicas[1].1, round));
        assert!(one.unwrap().or(other.unwrap()).is_some(), "both skipped round {round}");
    }
    let dead = format!("127.0.0.1:{}", group.members[2].port());
    let warnings = traces.events(|event| event.is_warning() && event.fields.get("server") == dead);
    assert_eq!(warnings.len(), 2);
}

#[tokio::test]
async fn split_vote_does_not_wait_for_known_hung_server() {
    let (group, traces) = (RedlockGroup::behind_proxies(3), Traces::of_process());
    let locks = warm_manager(&group).await;
    group.proxy(2).freeze();
    let hanging = format!("127.0.0.1:{}", group.proxy(2).port());
    eventually("the warning", TIMEOUT, async || {
        assert_acquires(&locks, "warm-up").await;
        !traces.events(|event| event.fields.get("server") == hanging).is_empty()
    })
    .await;
    group.members[1].cli(&["SET", "lock:job", "a rival"]);
    let before = group.proxy(0).requests_with("lock:job");
    let request = locks.lock("job").wait(Duration::from_secs(3));
    let error = request.acquire().await.unwrap_err();
    assert!(
        error.to_string().contains("so this call did not get a majority"),
        "{error}"
    );
    // Each attempt sends an acquire and a release. Waiting 1 s for the hung server in each attempt
    // would allow only eight requests.
    assert!(group.proxy(0).requests_with("lock:job") - before > 8);
}

/// Freezes all servers, starts `call`, and asserts that each server is sent a request for `key`.
async fn assert_sent_to_all<T: Send + 'static>(
    group: &RedlockGroup,
    key: &str,
    call: impl Future<Output = T> + Send + 'static,
) -> T {
    let members = 0..group.members.len();
    let sent = |member: usize| group.proxy(member).requests_with(key);
    let before: Vec<_> = members.clone().map(sent).collect();
    members.clone().for_each(|member| group.proxy(member).freeze());
    let call = spawn(call);
    eventually("each server is sent a request", SOON, async || {
        members.clone().all(|member| sent(member) > before[member])
    })
    .await;
    members.for_each(|member| group.proxy(member).thaw());
    within(SOON, "the call", call).await.unwrap()
}

#[tokio::test]
async fn requests_reach_all_servers_before_any_reply() {
    let group = RedlockGroup::behind_proxies(5);
    let (manager, key) = (warm_manager(&group).await, "job");
    // The call may wait, so that an attempt that timed out on a busy machine is retried.
    let acquire = manager.lock(key).ttl(LONG).wait(TIMEOUT).acquire();
    let guard = assert_sent_to_all(&group, key, acquire).await.unwrap();
    until_lock_is_on(&group, &[0, 1, 2, 3, 4]).await;
    assert_sent_to_all(&group, key, guard.release()).await.unwrap();
    until_no_lock_is_left(&group.members).await;
}
