//! Members that fail, and requests that arrive late.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use lock_etcd::EtcdStore;
use lock_etcd::etcd_client::Client;
use lock_runtime::store::{LockStore, Ownership};
use lock_tests::etcd::EtcdCluster;
use lock_tests::{Proxy, eventually};

use crate::support::*;

#[tokio::test(flavor = "multi_thread")]
async fn calls_and_leases_survive_failure_of_connected_member() {
    let faults: [fn(&mut EtcdCluster, usize); 3] = [
        EtcdCluster::kill,
        |cluster, index| cluster.process(index).pause(),
        |cluster, index| cluster.isolate(Some(index)),
    ];
    for fault in faults {
        let mut cluster = EtcdCluster::start(3, &[]);
        let (follower, mut endpoints) = ((cluster.leader() + 1) % 3, cluster.endpoints());
        endpoints.rotate_left(follower);
        let locks = manager(EtcdStore::connect(&endpoints, None).await.unwrap());
        let guard = locks.lock("held").acquire().await.unwrap();
        fault(&mut cluster, follower);
        for number in 0..20 {
            let call = locks.lock(number.to_string()).try_acquire().await;
            call.unwrap().unwrap().release().await.unwrap();
        }
        guard.extend().await.unwrap();
        EtcdStore::connect(&endpoints, None).await.unwrap();
    }
}

/// A former leader only sometimes revokes its old leases, so the test revokes the lease itself.
#[tokio::test(flavor = "multi_thread")]
async fn lock_survives_revocation_by_former_leader() {
    let mut cluster = EtcdCluster::start(3, &[]);
    let store = store(&cluster).await;
    store.try_acquire("a", "token", LONG).await.unwrap().unwrap();
    store.renew("a", "token", LONG).await.unwrap();
    let mut client = Client::connect(cluster.endpoints(), None).await.unwrap();
    let known_to_leader = client.get("a", None).await.unwrap().kvs()[0].lease();
    cluster.restart(cluster.leader());
    cluster.until_healthy();
    assert_eq!(store.renew("a", "token", LONG).await.unwrap(), Ownership::Held);
    let mut client = Client::connect(cluster.endpoints(), None).await.unwrap();
    // Ignore the result, because the store may already have revoked the old lease.
    drop(client.lease_revoke(known_to_leader).await);
    assert!(store.inspect("a").await.unwrap().is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn release_reports_missing_lock_although_member_is_down() {
    let cluster = EtcdCluster::start(1, &[]);
    let down = lock_tests::etcd::url(lock_tests::server::unused_port());
    let store = EtcdStore::connect([down, cluster.endpoints().remove(0)], None)
        .await
        .unwrap();
    assert_eq!(store.release("a", "token").await.unwrap(), Ownership::Missing);
}

#[tokio::test(flavor = "multi_thread")]
async fn renewal_through_partitioned_member_fails() {
    let cluster = EtcdCluster::start(3, &[]);
    let leader = cluster.leader();
    let store = EtcdStore::connect([&cluster.endpoints()[leader]], None).await.unwrap();
    store.try_acquire("a", "token", LONG).await.unwrap().unwrap();
    cluster.isolate(Some(leader));
    store.renew("a", "token", LONG).await.unwrap_err();
}

/// Changing the ttl makes the renewal write the key with a new lease. The test delays that write.
#[tokio::test(flavor = "multi_thread")]
async fn delayed_renewal_does_not_shorten_lease() {
    let cluster = EtcdCluster::start(1, &[]);
    let proxies = proxies(&cluster);
    let (delayed, direct) = (store_behind(&proxies).await, store(&cluster).await);
    direct.try_acquire("a", "the token", TIMEOUT).await.unwrap().unwrap();
    proxies[0].freeze_before_the(1, "the token");
    let overtake = async {
        eventually("the write is held back", TIMEOUT, async || proxies[0].is_frozen()).await;
        tokio::time::sleep(Duration::from_secs(4)).await;
        let sent = Instant::now();
        assert_eq!(direct.renew("a", "the token", LONG).await.unwrap(), Ownership::Held);
        proxies[0].thaw();
        sent
    };
    let (late, sent) = tokio::join!(delayed.renew("a", "the token", LONG), overtake);
    assert_eq!(late.unwrap(), Ownership::Held);
    // Add a second, because etcd rounds the remaining time down.
    let remaining = direct.inspect("a").await.unwrap().unwrap().remaining + Duration::from_secs(1);
    assert!(remaining + sent.elapsed() >= LONG, "{remaining:?}");
}

/// As long as its lease exists, a delayed copy of the write could take the lock after a release,
/// and nobody would free it.
#[tokio::test(flavor = "multi_thread")]
async fn resent_acquire_that_is_refused_leaves_no_lease() {
    let cluster = EtcdCluster::start(1, &[]);
    let proxies = [(); 2].map(|()| Proxy::to_port(cluster.ports()[0]));
    let (delayed, direct) = (store_behind(&proxies).await, store(&cluster).await);
    direct.try_acquire("a", "holder", LONG).await.unwrap().unwrap();
    // On a busy machine, a slow grant is sent twice, and leaves a lease that no write names.
    eventually("a refusal that leaves no lease", TIMEOUT, async || {
        let before = cluster.etcdctl("lease list").lines().count();
        proxies.iter().for_each(|proxy| proxy.lose_reply_to("the token"));
        assert_eq!(delayed.try_acquire("a", "the token", LONG).await.unwrap(), None);
        cluster.etcdctl("lease list").lines().count() == before
    })
    .await;
    assert_eq!(direct.release("a", "holder").await.unwrap(), Ownership::Held);
}

/// A delayed copy of the write can store the value, which must then not expire early.
#[tokio::test(flavor = "multi_thread")]
async fn resent_value_that_is_refused_keeps_its_lease() {
    let cluster = EtcdCluster::start(1, &[]);
    let proxies = [(); 2].map(|()| Proxy::to_port(cluster.ports()[0]));
    let store = store_behind(&proxies).await;
    assert!(store.compare_and_set("a", None, Some(("old", LONG))).await.unwrap());
    let before = cluster.etcdctl("lease list").lines().count();
    proxies.iter().for_each(|proxy| proxy.lose_reply_to("the text"));
    let set = store.compare_and_set("a", None, Some(("the text", LONG))).await;
    assert!(!set.unwrap());
    assert!(cluster.etcdctl("lease list").lines().count() > before);
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_replies_cause_no_false_conflict_and_no_false_loss() {
    let cluster = EtcdCluster::start(3, &[]);
    let proxies = proxies(&cluster);
    let store = store_behind(&proxies).await;
    proxies[0].lose_reply_to("the token");
    assert!(store.try_acquire("a", "the token", LONG).await.unwrap().is_some());
    proxies[1].lose_reply_to("the token");
    let released = store.release("a", "the token").await;
    assert!(matches!(released, Ok(Ownership::Held) | Err(_)), "{released:?}");
    assert_eq!(
        proxies.iter().map(|proxy| proxy.lost_replies().min(1)).sum::<usize>(),
        2
    );
    assert_eq!(store.inspect("a").await.unwrap(), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_fail_without_quorum_and_work_after_it_returns() {
    let cluster = EtcdCluster::start(3, &[]);
    let leader = cluster.leader();
    let locks = manager(store(&cluster).await);
    let followers = [1, 2].map(|offset| cluster.process((leader + offset) % 3));
    for member in followers {
        member.pause();
    }
    let lock = |number: u32| locks.lock(number.to_string()).ttl(Duration::from_secs(5));
    for result in join_all((0..8).map(|number| lock(number).try_acquire())).await {
        assert!(result.unwrap_err().is_unavailable());
    }
    for member in followers {
        member.resume();
    }
    cluster.until_healthy();
    for result in join_all((0..8).map(|number| lock(number).wait(TIMEOUT).run(async {}))).await {
        result.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn locks_work_after_all_keys_are_deleted() {
    let cluster = EtcdCluster::start(1, &[]);
    let locks = manager(store(&cluster).await);
    let old = locks.lock("a").acquire().await.unwrap();
    cluster.etcdctl("del --prefix lock:");
    assert!(old.extend().await.unwrap_err().lost_reason().is_some());
    assert!(locks.lock("a").acquire().await.unwrap().fence() > old.fence());
}
