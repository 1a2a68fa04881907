//! `redis://` to a managed service that has several shards behind one address. There a script may
//! use only keys of one slot.

use std::time::Duration;

use futures_util::future::join_all;
use lock_tests::{ClusterGroup, TIMEOUT, eventually, until_renewed, within};

use crate::support::{
    CALL_LIMIT, assert_acquires, assert_release_wakes, connect_error, manager, sharded_server, two_managers,
};

#[tokio::test]
async fn fences_increase_for_keys_in_any_slot() {
    let server = sharded_server();
    let managers = two_managers(&server.url()).await;
    for key in ["job", "order:1", "{shop}:7", "{}"] {
        let mut last = 0;
        for manager in managers.iter().cycle().take(4) {
            let guard = within(CALL_LIMIT, key, manager.lock(key).acquire()).await.unwrap();
            assert!(guard.fence().get() > last);
            last = guard.fence().get();
            assert!(manager.inspect(key).await.unwrap().is_some());
            guard.release().await.unwrap();
            assert!(manager.inspect(key).await.unwrap().is_none());
        }
    }
}

#[tokio::test]
async fn release_wakes_waiter() {
    let servers = [sharded_server()];
    assert_release_wakes(&two_managers(&servers[0].url()).await, "job", &servers, 1).await;
}

#[tokio::test]
async fn leases_in_many_slots_are_renewed_and_released() {
    let server = sharded_server();
    let manager = manager(&server.url(), "one").await;
    let mut guards = Vec::new();
    for number in 0..100 {
        let request = manager.lock(format!("job:{number}")).ttl(Duration::from_secs(10));
        let request = request.renew_every(Duration::from_millis(200));
        guards.push(request.acquire().await.unwrap());
    }
    join_all(guards.iter().map(|guard| until_renewed(guard.lease()))).await;
    manager.shutdown(Duration::ZERO).await;
    let left = server.keys();
    assert!(left.iter().all(|key| key.contains("distributed-lock:")), "{left:?}");
}

#[tokio::test]
async fn locks_in_one_slot_share_one_counter() {
    let server = sharded_server();
    let manager = manager(&server.url(), "one").await;
    for number in 0..10 {
        assert_acquires(&manager, &format!("{{shop}}:{number}")).await;
    }
    eventually("one key is left", TIMEOUT, async || server.keys().len() == 1).await;
}

/// Most keys would belong to other nodes, so `connect` must fail on any node.
#[tokio::test]
async fn connect_to_single_cluster_node_suggests_cluster_url() {
    let cluster = ClusterGroup::start();
    for node in cluster.nodes() {
        let error = connect_error(&node.url()).await;
        assert!(error.to_string().contains("redis+cluster://"), "{error}");
    }
}
