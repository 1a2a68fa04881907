//! Multi-key calls, shared locks and permits on several servers.

use std::time::Duration;

use lock_runtime::{Fence, LockError, LockManager, LockRequest};
use lock_tests::{ClusterGroup, RedlockGroup, Replication, SOON, SentinelGroup, TIMEOUT, eventually, spawn, within};
use tokio::task::JoinSet;

use crate::support::{assert_acquires, sharded_server, two_managers};

const ACCOUNTS: usize = 12;

/// Returns a request for two accounts. In a cluster, most pairs are in different slots.
fn accounts(locks: &LockManager, from: usize, to: usize) -> LockRequest {
    locks.lock_all([from, to].map(|account| format!("account:{account}")))
}

/// Checks that a multi-key call gets all its locks or none, with one fencing token and no deadlock.
async fn check_multi_key([one, two]: &[LockManager; 2]) {
    let is_free = async |account| two.inspect(format!("account:{account}")).await.unwrap().is_none();
    let mut fences = [Fence::from(0); ACCOUNTS];
    for round in 0..ACCOUNTS {
        let [from, to, other] = [0, 5, 6].map(|offset| (round * 7 + offset) % ACCOUNTS);
        let guard = within(SOON, "two locks", accounts(one, from, to).acquire())
            .await
            .unwrap();
        assert!(guard.fence() > fences[from] && guard.fence() > fences[to]);
        for refused in [accounts(two, to, other), accounts(two, other, from)] {
            assert!(refused.try_acquire().await.unwrap().is_none());
            eventually("the refused call holds nothing", TIMEOUT, async || is_free(other).await).await;
        }
        let fence = guard.fence();
        guard.release().await.unwrap();
        for account in [from, to] {
            let next = two.lock(format!("account:{account}")).wait(TIMEOUT);
            let next = next.acquire().await.unwrap();
            assert!(next.fence() > fence, "{account}");
            fences[account] = next.fence();
            next.release().await.unwrap();
        }
    }
    let mut transfers = JoinSet::new();
    for number in 0..60 {
        let locks = [one, two][number % 2].clone();
        let (from, to) = (number % ACCOUNTS, (number * 7 + 1) % ACCOUNTS);
        transfers.spawn(async move {
            let transfer = accounts(&locks, from, to).wait(TIMEOUT).acquire().await.unwrap();
            tokio::time::sleep(Duration::from_millis(1)).await;
            transfer.release().await.unwrap();
        });
    }
    within(TIMEOUT, "no call waits for ever", transfers.join_all()).await;
}

/// Checks that readers share a lock beyond its ttl, that a writer waits, and that permits run out.
async fn check_shared_and_permits([one, two]: &[LockManager; 2]) {
    let ttl = Duration::from_secs(3);
    let readers = [
        one.lock("catalogue").shared().ttl(ttl).acquire().await.unwrap(),
        two.lock("catalogue").shared().ttl(ttl).acquire().await.unwrap(),
    ];
    assert_eq!(one.inspect("catalogue").await.unwrap().unwrap().shared_by(), 2);
    let writer = spawn(two.lock("catalogue").wait(TIMEOUT).acquire());
    tokio::time::sleep(ttl + ttl / 4).await;
    assert!(!writer.is_finished() && readers.iter().all(|reader| reader.lease().is_held()));
    for reader in readers {
        reader.release().await.unwrap();
    }
    drop(within(TIMEOUT, "the writer", writer).await.unwrap().unwrap());
    let export = || one.lock("export").permits(2);
    let _permits = [export().acquire().await.unwrap(), export().acquire().await.unwrap()];
    assert!(two.lock("export").permits(2).try_acquire().await.unwrap().is_none());
}

#[tokio::test]
async fn sentinel_cluster_and_sharded_endpoint_support_all_lock_modes() {
    let (sentinels, cluster, sharded) = (SentinelGroup::start(), ClusterGroup::start(), sharded_server());
    for url in [sentinels.url(), cluster.url(), sharded.url()] {
        println!("on {url}");
        let managers = two_managers(&url).await;
        tokio::join!(check_multi_key(&managers), check_shared_and_permits(&managers));
    }
}

#[tokio::test]
async fn min_replicas_supports_all_lock_modes() {
    let replication = Replication::start(1);
    let manager = async || {
        let builder = LockManager::builder().url(replication.master.url()).min_replicas(1);
        builder.connect().await.unwrap()
    };
    let managers = [manager().await, manager().await];
    check_multi_key(&managers).await;
    check_shared_and_permits(&managers).await;
    let _reader = managers[0].lock("confirmed").shared().acquire().await.unwrap();
    assert!(replication.replicas[0].exists("lock:confirmed"));
}

#[tokio::test]
async fn redlock_supports_multi_key_and_rejects_other_modes() {
    let group = RedlockGroup::start(3);
    let managers = two_managers(&group.url()).await;
    check_multi_key(&managers).await;
    let [one, _] = &managers;
    for request in [one.lock("job").shared(), one.lock("job").permits(2)] {
        let refused = within(SOON, "an error at once", request.acquire()).await.unwrap_err();
        assert!(refused.to_string().contains("`shared` or `permits`"), "{refused}");
        assert!(matches!(refused, LockError::Unsupported { .. }) && !refused.is_unavailable());
    }
    let once = one
        .lock("job")
        .fingerprint(())
        .run_once(SOON, async { Ok::<(), LockError>(()) });
    let refused = within(SOON, "an error at once", once).await.unwrap_err();
    assert!(refused.to_string().contains("`once`"), "{refused}");
    assert!(matches!(refused, LockError::Unsupported { .. }));
    assert_acquires(one, "job").await;
}
