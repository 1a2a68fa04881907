//! `redis+cluster://`: locks during a slot migration.

use std::time::Duration;

use lock_runtime::LockManager;
use lock_tests::{ClusterGroup, Migration, SOON, eventually, until_renewed, within};

use crate::support::{
    CALL_LIMIT, LONG, acquire_when_available, assert_acquires, assert_conflict, assert_not_granted,
    hold_with_fast_renewal, next_fence, two_managers, until_no_lock_is_left,
};

/// The Redis key of the lock in these tests. It has no hash tag, so the whole key decides the slot.
const LOCK: &str = "lock:job";

/// Starts to migrate the lock's slot to the next node.
fn start_migration(cluster: &ClusterGroup) -> Migration<'_> {
    let slot = cluster.slot_of(LOCK);
    cluster.migrate(slot, (cluster.master_of(slot) + 1) % 3)
}

#[tokio::test]
async fn lease_stays_exclusive_at_each_migration_step() {
    let cluster = ClusterGroup::start();
    let [one, two] = two_managers(&cluster.url()).await;
    let guard = hold_with_fast_renewal(&one, "job").await;
    let home = cluster.node_of(LOCK);
    for to in [(home + 1) % 3, (home + 2) % 3, home] {
        let migration = cluster.migrate(cluster.slot_of(LOCK), to);
        until_renewed(guard.lease()).await;
        assert_conflict(&two, "job").await;
        migration.move_keys();
        until_renewed(guard.lease()).await;
        assert_conflict(&two, "job").await;
        migration.finish();
        until_renewed(guard.lease()).await;
        assert_conflict(&two, "job").await;
        assert!(cluster.node(to).exists(LOCK));
    }
    within(SOON, "release", guard.release()).await.unwrap();
    assert_acquires(&two, "job").await;
}

/// Such nodes redirect with `ASK 2060 :7001`, as they do behind a load balancer.
#[tokio::test]
async fn lease_survives_migration_between_nodes_with_unknown_endpoints() {
    assert_lease_survives_migration("unknown-endpoint").await;
}

/// Such nodes redirect with `ASK 2060 ?:7001`.
#[tokio::test]
async fn lease_survives_migration_between_nodes_without_host_names() {
    assert_lease_survives_migration("hostname").await;
}

#[tokio::test]
async fn error_names_permission_that_finds_node_without_host_name() {
    let cluster = ClusterGroup::start();
    for node in cluster.nodes() {
        node.cli(&["CONFIG", "SET", "cluster-preferred-endpoint-type", "hostname"]);
    }
    let locks = LockManager::connect(cluster.url()).await.unwrap();
    let guard = locks.lock("job").ttl(LONG).acquire().await.unwrap();
    let source = cluster.node(cluster.node_of(LOCK));
    start_migration(&cluster).move_keys();
    source.cli(&["ACL", "SETUSER", "default", "-cluster|nodes"]);
    let error = guard.extend().await.unwrap_err();
    assert!(error.to_string().contains("allow `+cluster|nodes`"), "{error}");
    source.cli(&["ACL", "SETUSER", "default", "+cluster|nodes"]);
    guard.extend().await.unwrap();
}

async fn assert_lease_survives_migration(endpoint_type: &str) {
    let cluster = ClusterGroup::start();
    for node in cluster.nodes() {
        node.cli(&["CONFIG", "SET", "cluster-preferred-endpoint-type", endpoint_type]);
    }
    let [one, two] = two_managers(&cluster.url()).await;
    let guard = hold_with_fast_renewal(&one, "job").await;
    let migration = start_migration(&cluster);
    migration.move_keys();
    until_renewed(guard.lease()).await;
    assert_conflict(&two, "job").await;
    migration.finish();
    until_renewed(guard.lease()).await;
    within(SOON, "release", guard.release()).await.unwrap();
}

#[tokio::test]
async fn lease_survives_lock_and_counter_moving_separately() {
    let cluster = ClusterGroup::start();
    let [one, two] = two_managers(&cluster.url()).await;
    let guard = hold_with_fast_renewal(&one, "job").await;
    for lock_moves_first in [true, false] {
        let migration = start_migration(&cluster);
        let keys = migration.keys();
        assert!(keys.len() > 1, "the counter is in another slot");
        for key in keys.iter().filter(|key| (*key == LOCK) == lock_moves_first) {
            migration.move_key(key);
        }
        until_renewed(guard.lease()).await;
        assert_not_granted(&two, "job").await;
        until_renewed(guard.lease()).await;
        migration.finish();
        until_renewed(guard.lease()).await;
        assert_conflict(&two, "job").await;
    }
}

#[tokio::test]
async fn leases_on_both_sides_of_migration_are_renewed() {
    let cluster = ClusterGroup::start();
    let url = cluster.url();
    let manager = LockManager::builder().url(url).namespace("").connect().await.unwrap();
    let names = ["{job}a", "{job}b", "{job}c"];
    let mut guards = Vec::new();
    for name in names {
        guards.push(hold_with_fast_renewal(&manager, name).await);
    }
    let slot = cluster.slot_of(names[0]);
    let migration = cluster.migrate(slot, (cluster.master_of(slot) + 1) % 3);
    for name in names {
        migration.move_key(name);
        for guard in &guards {
            until_renewed(guard.lease()).await;
        }
    }
    migration.finish();
    for guard in &guards {
        until_renewed(guard.lease()).await;
    }
    for guard in guards {
        within(SOON, "release", guard.release()).await.unwrap();
    }
    until_no_lock_is_left(cluster.nodes()).await;
}

#[tokio::test]
async fn release_finds_lock_during_migration() {
    let cluster = ClusterGroup::start();
    let [one, two] = two_managers(&cluster.url()).await;
    let guard = hold_with_fast_renewal(&one, "job").await;
    let migration = start_migration(&cluster);
    migration.move_key(LOCK);
    within(CALL_LIMIT, "release", guard.release()).await.unwrap();
    migration.finish();
    until_no_lock_is_left(cluster.nodes()).await;
    drop(acquire_when_available(&two, "job").await);
}

#[tokio::test]
async fn fences_increase_across_migrations() {
    let cluster = ClusterGroup::start();
    let [one, two] = two_managers(&cluster.url()).await;
    let slot = cluster.slot_of(LOCK);
    let mut last = next_fence(&one).await;
    for _ in 0..3 {
        // Move the counter far ahead of all clocks, so that only the counter decides the next
        // token.
        let node = cluster.node(cluster.master_of(slot));
        for key in node
            .keys()
            .iter()
            .filter(|key| key.starts_with("lock:distributed-lock:fences"))
        {
            last += 3_600_000_000;
            node.cli(&["XADD", key, &format!("{}-{}", last / 1_000, last % 1_000), "f", ""]);
        }
        cluster.move_slot(slot, (cluster.master_of(slot) + 1) % 3);
        for manager in [&one, &two] {
            let fence = next_fence(manager).await;
            assert!(fence > last, "{fence} after {last}");
            last = fence;
        }
    }
}

#[tokio::test]
async fn idle_manager_follows_redirect_after_migration() {
    let cluster = ClusterGroup::start();
    let [one, two] = two_managers(&cluster.url()).await;
    assert_acquires(&one, "job").await;
    let slot = cluster.slot_of(LOCK);
    cluster.move_slot(slot, (cluster.master_of(slot) + 1) % 3);
    assert_acquires(&one, "job").await;
    cluster.move_slot(slot, (cluster.master_of(slot) + 1) % 3);
    let _guard = acquire_when_available(&two, "job").await;
    assert_conflict(&one, "job").await;
}

#[tokio::test]
async fn free_lock_is_acquired_after_migration() {
    let cluster = ClusterGroup::start();
    let [one, two] = two_managers(&cluster.url()).await;
    assert_acquires(&one, "job").await;
    let migration = start_migration(&cluster);
    migration.move_keys();
    // The call may fail for a few seconds, while the keys of its script are on both nodes.
    if let Ok(Some(guard)) = within(CALL_LIMIT, "a call during the migration", one.lock("job").try_acquire()).await {
        assert_not_granted(&two, "job").await;
        guard.release().await.unwrap();
    }
    migration.finish();
    for manager in [&one, &two] {
        acquire_when_available(manager, "job").await.release().await.unwrap();
    }
}

/// Each round moves the keys whose names contain its pattern. `"nothing"` matches no key.
const MOVED: [&str; 4] = ["nothing", LOCK, ":holders:", "lock:"];

#[tokio::test]
async fn shared_leases_and_permits_work_whichever_keys_have_moved() {
    let cluster = ClusterGroup::start();
    let [one, two] = two_managers(&cluster.url()).await;
    for (round, moved) in MOVED.into_iter().enumerate() {
        let request = one.lock("job").renew_every(Duration::from_millis(50));
        let request = if round % 2 == 0 {
            request.shared()
        } else {
            request.permits(2)
        };
        let (first, second) = (
            request.clone().acquire().await.unwrap(),
            request.acquire().await.unwrap(),
        );
        let migration = start_migration(&cluster);
        for key in migration.keys().iter().filter(|key| key.contains(moved)) {
            migration.move_key(key);
        }
        until_renewed(first.lease()).await;
        first.release().await.unwrap();
        until_renewed(second.lease()).await;
        assert_conflict(&two, "job").await;
        second.release().await.unwrap();
        assert_acquires(&two, "job").await;
        migration.finish();
    }
}

#[tokio::test]
async fn shared_lock_released_during_migration_frees_before_ttl() {
    let cluster = ClusterGroup::start();
    let [one, two] = two_managers(&cluster.url()).await;
    let request = one.lock("job").shared().ttl(Duration::from_secs(600));
    let guard = request.hold_at_least(Duration::from_secs(2)).acquire().await.unwrap();
    let migration = start_migration(&cluster);
    guard.release().await.unwrap();
    migration.finish();
    let next = two.lock("job").wait(Duration::from_secs(60));
    next.run(async {}).await.unwrap();
}

#[tokio::test]
async fn cached_result_is_stored_read_and_forgotten_during_migration() {
    let cluster = ClusterGroup::start();
    let [one, two] = two_managers(&cluster.url()).await;
    let mut migration = None;
    let first = one.lock("job").fingerprint(()).run_once(LONG, async {
        migration = Some(start_migration(&cluster));
        Ok::<_, ()>(1)
    });
    within(CALL_LIMIT, "the first call", first).await.unwrap().unwrap();
    let call = |value| {
        two.lock("job")
            .fingerprint(())
            .run_once(LONG, async move { Ok::<_, ()>(value) })
    };
    assert_eq!(call(2).await.unwrap(), Ok(1));
    assert!(two.forget("job").await.unwrap());
    assert_eq!(call(3).await.unwrap(), Ok(3));
    migration.unwrap().finish();
    assert_eq!(call(4).await.unwrap(), Ok(3));
}

#[tokio::test]
async fn first_result_wins_during_migration() {
    let cluster = ClusterGroup::start();
    let [one, two] = two_managers(&cluster.url()).await;
    let call = |value| {
        two.lock("job")
            .fingerprint(())
            .run_once(LONG, async move { Ok::<_, ()>(value) })
    };
    let mut migration = None;
    let late = one.lock("job").ttl(LONG).fingerprint(()).run_once(LONG, async {
        two.force_release("job").await.unwrap();
        call(1).await.unwrap().unwrap();
        migration = Some(start_migration(&cluster));
        Ok::<_, ()>(2)
    });
    assert_eq!(within(CALL_LIMIT, "the late call", late).await.unwrap(), Ok(2));
    migration.unwrap().finish();
    assert_eq!(call(3).await.unwrap(), Ok(1));
}

#[tokio::test]
async fn try_acquire_conflicts_when_held_key_migrates_mid_request() {
    let cluster = ClusterGroup::behind_proxies();
    let [one, two] = two_managers(&cluster.url()).await;
    let _guard = one.lock("job").acquire().await.unwrap();
    let (proxy, migration) = (cluster.proxy(cluster.node_of(LOCK)), start_migration(&cluster));
    proxy.freeze_before_the(1, "PTTL");
    let moves = async {
        eventually("the PTTL is on its way", CALL_LIMIT, async || proxy.is_frozen()).await;
        migration.move_key(LOCK);
        proxy.thaw();
    };
    let (refused, ()) = tokio::join!(two.lock("job").try_acquire(), moves);
    assert!(refused.unwrap().is_none());
}
