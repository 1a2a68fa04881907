//! One server of several is down, and harms only the calls that need it.

use std::time::Duration;

use futures_util::future::join_all;
use lock_runtime::{LockError, LockManager, distributed_lock};
use lock_tests::traces::Traces;
use lock_tests::{ClusterGroup, Proxy, RedlockGroup, TIMEOUT, eventually, spawn, within};

use crate::support::{
    LONG, acquire_when_available, assert_acquires, manager, redis_key, until_lock_is_on, warm_manager,
};

#[distributed_lock(key = "sweep:<round>", on_conflict = "skip", manager = locks)]
async fn sweep(locks: &LockManager, round: u32) -> Result<Option<()>, LockError> {
    Ok(Some(()))
}

#[tokio::test]
async fn split_vote_with_dead_server_runs_one_caller_and_warns() {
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
async fn renewal_restores_key_on_slowest_server() {
    let group = RedlockGroup::behind_proxies(3);
    group.proxy(1).set_rtt(Duration::from_millis(50));
    let locks = manager(&group.url(), "one").await;
    let request = locks.lock("job").renew_every(Duration::from_millis(200));
    let _guard = request.acquire().await.unwrap();
    until_lock_is_on(&group, &[0, 1, 2]).await;
    group.members[1].cli(&["DEL", "lock:job"]);
    until_lock_is_on(&group, &[0, 1, 2]).await;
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
        error.to_string().contains("no caller has the lock on a majority"),
        "{error}"
    );
    // Each round sends a vote and a release. If each round waited a second for the hung server,
    // there would be only eight requests.
    assert!(group.proxy(0).requests_with("lock:job") - before > 8);
}

#[tokio::test]
async fn dead_or_hung_node_costs_no_lease_on_other_nodes() {
    let check = async |hangs: bool| {
        let cluster = ClusterGroup::behind_proxies();
        let locks = manager(&cluster.url(), "one").await;
        let keys: Vec<_> = (0..90).map(|number| format!("job:{number}")).collect();
        let acquire = |key| locks.lock(key).ttl(Duration::from_secs(4)).acquire();
        let guards = join_all(keys.iter().map(acquire)).await.into_iter().map(Result::unwrap);
        let guards: Vec<_> = guards.collect();
        if hangs {
            cluster.proxy(2).freeze();
        } else {
            cluster.proxy(2).refuse(true);
            cluster.proxy(2).cut();
        }
        let on_third = cluster.node(2).keys();
        let is_affected =
            |guard: &&lock_runtime::LockGuard| on_third.contains(&redis_key(guard.lease().key().as_str()));
        let (affected, healthy): (Vec<_>, Vec<_>) = guards.iter().partition(is_affected);
        assert!(affected.len() > 10 && healthy.len() > 40);
        let losses = affected.iter().map(|guard| guard.lease().lost());
        within(TIMEOUT, "the losses", join_all(losses)).await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert!(healthy.iter().all(|guard| guard.lease().is_held()), "hangs: {hangs}");
    };
    check(true).await;
    check(false).await;
}

#[tokio::test]
async fn multi_key_call_frees_key_while_other_node_hangs() {
    let cluster = ClusterGroup::behind_proxies();
    let locks = manager(&cluster.url(), "one").await;
    let [live, dead] = [0, 2].map(|node| cluster.key_on(node, "lock:job").replacen("lock:", "", 1));
    assert_acquires(&locks, &dead).await;
    cluster.proxy(2).freeze();
    let _call = spawn(locks.lock_all([&live, &dead]).ttl(LONG).wait(LONG).acquire());
    let is_held = || cluster.node(0).exists(&redis_key(&live));
    eventually("the call takes the key", TIMEOUT, async || is_held()).await;
    eventually("the call frees it", Duration::from_secs(3), async || !is_held()).await;
}
