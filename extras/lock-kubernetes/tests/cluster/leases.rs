//! What the Leases look like, how many requests they cost, and when they are deleted.

use std::time::Duration;

use futures_util::future::join_all;
use lock_kubernetes::{LeaseStore, lease_name};
use lock_runtime::store::{LockStore, Ownership};
use lock_runtime::{LockError, LostReason};
use lock_tests::kubernetes::ApiServer;
use lock_tests::{Proxy, eventually, until_renewed};
use serde_json::json;

use crate::support::{API_TIMEOUT, LONG_TTL, Namespace, client, manager, secs};

#[tokio::test(flavor = "multi_thread")]
async fn kubectl_shows_holder_and_key() {
    let namespace = Namespace::new();
    let _guard = namespace
        .manager("web-1:4711")
        .await
        .lock("order:42")
        .acquire()
        .await
        .unwrap();
    let table = namespace.kubectl(&["get", "leases", "--no-headers"]);
    let columns: Vec<_> = table.split_whitespace().collect();
    assert!(
        columns[0].starts_with("order-42.") && columns[1].starts_with("web-1:4711_"),
        "{table}"
    );
    assert_eq!(
        namespace.lease(columns[0])["metadata"]["annotations"]["distributed-lock/key"],
        "order:42"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn unusual_keys_map_to_distinct_leases() {
    let namespace = Namespace::new();
    let locks = namespace.manager("web-1").await;
    let mut keys = Vec::from(["a", "A", "a.", ".", "..", "-", "a..b", "a-.b", "\0", "/?#%", "鍵"].map(str::to_owned));
    keys.extend([
        lease_name("A"),
        "a".repeat(253),
        "a".repeat(254),
        format!("{}:b", "a".repeat(39)),
    ]);
    let mut guards = Vec::new();
    for key in keys {
        guards.push(locks.lock(&key).try_acquire().await.unwrap().expect(&key));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn acquire_sends_two_requests_and_renew_and_release_send_one() {
    let namespace = Namespace::new();
    let (store, requests) = namespace.store_with(&namespace.server.admin_config("")).await;
    let methods = || {
        let requests = std::mem::take(&mut *requests.lock().unwrap());
        let for_lease = requests.into_iter().filter(|request| request.contains("/leases/a"));
        for_lease.map(|request| request[..3].to_owned()).collect::<Vec<_>>()
    };
    // Create the Lease first, because creating it can take two more requests.
    namespace.create_empty_lease("a");
    store.try_acquire("a", "token", LONG_TTL).await.unwrap().unwrap();
    assert_eq!(methods(), ["GET", "PUT"]);
    for _ in 0..3 {
        assert_eq!(store.renew("a", "token", LONG_TTL).await.unwrap(), Ownership::Held);
        assert_eq!(methods(), ["PUT"]);
    }
    assert_eq!(store.release("a", "token").await.unwrap(), Ownership::Held);
    assert_eq!(methods(), ["PUT"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn renewal_keeps_foreign_labels_and_detects_deleted_lease() {
    let namespace = Namespace::new();
    let guard = namespace
        .manager("web-1")
        .await
        .lock("a")
        .ttl(secs(6))
        .acquire()
        .await
        .unwrap();
    namespace.kubectl(&["label", "lease", "a", "team=shop"]);
    until_renewed(guard.lease()).await;
    assert_eq!(namespace.lease("a")["metadata"]["labels"]["team"], "shop");
    namespace.kubectl(&["delete", "lease", "a"]);
    assert_eq!(guard.lease().lost().await, LostReason::Missing);
    assert!(namespace.lease("a").is_null());
    let next = namespace.manager("web-2").await.lock("a").acquire().await.unwrap();
    assert!(next.fence() > guard.fence());
}

#[tokio::test(flavor = "multi_thread")]
async fn fences_increase_after_etcd_restore() {
    let mut server = ApiServer::start();
    let config = server.admin_config("default");
    let next_fence = async || {
        let store = LeaseStore::new(client(&config).await.0, kube::Client::send, "default");
        let fence = store.try_acquire("a", "token", LONG_TTL).await.unwrap().unwrap();
        store.release("a", "token").await.unwrap();
        fence
    };
    // Create the Lease by hand, so that it is not deleted and keeps its `creationTimestamp`.
    let lease = json!({ "apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": { "name": "a" } });
    server.try_kubectl(&["create", "-f-"], &lease.to_string()).unwrap();
    server.copy_etcd_data("etcd", "backup");
    let mut last = next_fence().await;
    for _ in 0..30 {
        last = next_fence().await;
    }
    server.copy_etcd_data("backup", "etcd");
    assert!(next_fence().await > last);
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_wakes_waiter_with_long_backoff() {
    let namespace = Namespace::new();
    let proxy = Proxy::with_rtt(namespace.server.port(), Duration::from_millis(40));
    let (store, requests) = namespace
        .store_with(&namespace.server.config(proxy.port(), "", None))
        .await;
    let (holder, waiter) = (namespace.manager("holder").await, manager(store, "waiter"));
    for (key, is_deleted) in [("released", false), ("deleted", true)] {
        let guard = holder.lock(key).ttl(LONG_TTL).acquire().await.unwrap();
        let waiting = tokio::spawn(waiter.lock(key).wait(API_TIMEOUT).backoff(LONG_TTL, LONG_TTL).acquire());
        let is_watch = |request: &String| request.contains("watch=true") && request.contains(key);
        eventually("the watch", API_TIMEOUT, async || {
            requests.lock().unwrap().iter().any(is_watch)
        })
        .await;
        if is_deleted {
            namespace.kubectl(&["delete", "lease", key]);
        } else {
            guard.release().await.unwrap();
        }
        let guard = lock_tests::within(secs(5), "the waiter", waiting).await.unwrap();
        guard.unwrap().release().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn cleanup_deletes_only_our_unused_leases() {
    let namespace = Namespace::new();
    namespace.create_empty_lease("foreign");
    namespace
        .store()
        .await
        .try_acquire("crashed", "token", secs(1))
        .await
        .unwrap()
        .unwrap();
    let locks = namespace.manager("web-1").await;
    let held = locks.lock("held").acquire().await.unwrap();
    drop(locks.lock("slow").hold_at_least(secs(2)).acquire().await.unwrap());
    let keys = (0..50)
        .map(|number| format!("order:{number}"))
        .chain(["foreign".to_owned()]);
    let call = async |key: String| {
        let guard = locks.lock(key).wait(API_TIMEOUT).acquire().await.unwrap();
        let fence = guard.fence();
        guard.release().await.unwrap();
        fence
    };
    let fences = join_all(keys.map(call)).await;
    let names = || namespace.kubectl(&["get", "leases", "-ojsonpath={.items[*].metadata.name}"]);
    eventually("the cleanup", secs(20), async || names() == "foreign held").await;
    assert!(held.lease().is_held() && call("order:0".to_owned()).await > fences[0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn several_keys_are_unsupported() {
    let locks = Namespace::new().manager("web-1").await;
    let error = locks.lock_all(["a", "b"]).acquire().await.unwrap_err();
    assert!(matches!(error, LockError::Unsupported { .. }), "{error}");
}
