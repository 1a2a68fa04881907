//! What one version stores, the next one must read, and write in the same way. If a test here
//! fails, follow "Changing a format" in CONTRIBUTING.md. `tests/formats` pins the keys and
//! values that a store is given.

use lock_runtime::Fence;
use lock_runtime::store::{LockStore, Ownership};
use serde_json::{Value, json};

use crate::support::{LONG_TTL, Namespace};

const KEY: &str = "lock:order:42";
const NAME: &str = "lock-order-42.ad3ab9f103135c325fd4";
const TOKEN: &str = "00000000-0000-4000-8000-000000000001 one\tpack\t1700000000000";

/// Returns a held Lease. `time` is by the holder's clock, and `epoch` by the server's.
fn sample(time: &str, epoch: u64) -> Value {
    json!({
        "apiVersion": "coordination.k8s.io/v1",
        "kind": "Lease",
        "metadata": {
            "name": NAME,
            "labels": { "app.kubernetes.io/managed-by": "distributed-lock" },
            "annotations": {
                "distributed-lock/duration": "601",
                "distributed-lock/epoch": epoch.to_string(),
                "distributed-lock/key": KEY,
                "distributed-lock/renewed": time,
                "distributed-lock/token": TOKEN,
            },
        },
        "spec": {
            "acquireTime": time,
            "holderIdentity": "one_beef39f23bf87710",
            "leaseDurationSeconds": 601,
            "leaseTransitions": 0,
            "renewTime": time,
        },
    })
}

fn number(text: &Value) -> u64 {
    text.as_str().unwrap().parse().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn lease_is_reproduced() {
    let namespace = Namespace::new();
    let store = namespace.store().await;
    store.try_acquire(KEY, TOKEN, LONG_TTL).await.unwrap().unwrap();

    let found = namespace.lease(NAME);
    let epoch = number(&found["metadata"]["annotations"]["distributed-lock/epoch"]);
    let pinned = sample(found["spec"]["renewTime"].as_str().unwrap(), epoch);
    for part in ["/metadata/labels", "/metadata/annotations", "/spec"] {
        assert_eq!(found.pointer(part), pinned.pointer(part));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn lease_is_read() {
    let namespace = Namespace::new();
    let lease = sample("2023-11-14T22:13:20.000000Z", 4_000_000_000);
    namespace.kubectl_with(&["create", "-f-"], &lease.to_string());

    let store = namespace.store().await;
    assert_eq!(store.try_acquire(KEY, "other", LONG_TTL).await.unwrap(), None);
    assert_eq!(store.release(KEY, TOKEN).await.unwrap(), Ownership::Held);
    let fence = store.try_acquire(KEY, "other", LONG_TTL).await.unwrap();
    let version = number(&namespace.lease(NAME)["metadata"]["resourceVersion"]);
    assert_eq!(fence, Some(Fence::new(4_000_000_000_000_000 + version)));
}
