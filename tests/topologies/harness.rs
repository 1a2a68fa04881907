//! Tests of the harness for groups of servers.

use lock_tests::common::ms;
use lock_tests::replication::role;
use lock_tests::sentinel_group::{SERVICE, SentinelSetup};
use lock_tests::{ClusterGroup, SentinelGroup, TIMEOUT, eventually_blocking};

#[test]
fn sentinel_group_fails_over_and_demotes_stale_master() {
    let mut group = SentinelGroup::start_with(SentinelSetup {
        replicas: Some(2),
        sentinels: Some(3),
        ..SentinelSetup::default()
    });
    assert_eq!(group.master(), 0);
    let new = group.fail_over();
    assert_ne!(new, 0);
    group.restart_as_stale_master(0);
    assert_eq!(role(&group.servers[0]), "master");
    assert_eq!(group.master(), new);
    group.until_demoted(0);
}

#[test]
fn planned_failover_outlasts_stalls_of_its_sentinel() {
    let group = SentinelGroup::start_with(SentinelSetup {
        sentinels: Some(3),
        ..SentinelSetup::default()
    });
    let leader = &group.sentinels[0];
    leader.cli(&["SENTINEL", "SET", SERVICE, "failover-timeout", "60000"]);
    let stall = |length| {
        leader.pause();
        std::thread::sleep(length);
        leader.resume();
    };
    eventually_blocking("the sentinel accepts a failover", TIMEOUT, || {
        group.begin_failover_from(0) || leader.log().contains("+try-failover")
    });
    // The replica's INFO is too old after this.
    stall(ms(700));
    eventually_blocking("the replica is promoted", TIMEOUT, || {
        group.begin_failover_from(0) && role(&group.servers[1]) == "master"
    });
    // The other sentinels see two masters meanwhile.
    stall(ms(1500));
    assert_eq!(role(&group.servers[1]), "master");
    assert_eq!(group.until_another_master_than(0), 1);
}

#[test]
fn paused_migration_splits_keys_between_nodes() {
    let cluster = ClusterGroup::start();
    let old = cluster.node_of("{a}1");
    let new = (old + 1) % 3;
    cluster.node(old).cli(&["SET", "{a}1", "b"]);
    cluster.node(old).cli(&["SET", "{a}2", "b"]);
    let migration = cluster.migrate(cluster.slot_of("{a}1"), new);
    migration.move_key("{a}1");
    let error = cluster.node(old).try_cli(&["GET", "{a}1"]).unwrap_err();
    assert!(error.to_lowercase().contains("ask"), "{error}");
    assert_eq!(migration.keys(), ["{a}2"]);
    let error = cluster.node(old).try_cli(&["MGET", "{a}1", "{a}2"]).unwrap_err();
    assert!(error.to_lowercase().contains("tryagain"), "{error}");
    migration.finish();
    assert_eq!(cluster.node_of("{a}1"), new);
    assert_eq!(cluster.node(new).get("{a}2").as_deref(), Some("b"));
}
