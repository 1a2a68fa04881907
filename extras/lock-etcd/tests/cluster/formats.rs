//! What one version stores, the next one must read, and write in the same way. If a test here
//! fails, follow "Changing a format" in CONTRIBUTING.md. `tests/formats` pins the keys and
//! values that a store is given.

use lock_etcd::etcd_client::{Client, GetOptions};
use lock_runtime::Fence;
use lock_runtime::store::LockStore;
use lock_tests::etcd::EtcdCluster;

use crate::support::{LONG, store};

/// A lock and a value with the same name. Lease ids need no sample, because only their holder reads
/// them.
const KEYS: [(&[u8], &[u8]); 2] = [(b"lock:order", b"token"), (b"lock:order\xFF", b"value")];

#[tokio::test(flavor = "multi_thread")]
async fn keys_are_reproduced() {
    let cluster = EtcdCluster::start(1, &[]);
    let store = store(&cluster).await;
    let fence = store.try_acquire("lock:order", "token", LONG).await.unwrap();
    assert!(
        store
            .compare_and_set("lock:order", None, Some(("value", LONG)))
            .await
            .unwrap()
    );

    let mut client = Client::connect(cluster.endpoints(), None).await.unwrap();
    let all = client.get("", Some(GetOptions::new().with_all_keys())).await.unwrap();
    let found: Vec<_> = all.kvs().iter().map(|item| (item.key(), item.value())).collect();
    assert_eq!(found, KEYS);
    assert_eq!(fence, Some(Fence::new(all.kvs()[0].create_revision().unsigned_abs())));
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_are_read() {
    let cluster = EtcdCluster::start(1, &[]);
    let mut client = Client::connect(cluster.endpoints(), None).await.unwrap();
    for (key, value) in KEYS {
        client.put(key, value, None).await.unwrap();
    }
    let store = store(&cluster).await;
    assert_eq!(store.try_acquire("lock:order", "other", LONG).await.unwrap(), None);
    assert_eq!(store.get("lock:order").await.unwrap().as_deref(), Some("value"));
}
