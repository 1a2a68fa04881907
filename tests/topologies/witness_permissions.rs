//! A user who may not ask a master's witnesses gets a warning, and the rules in it are enough.

use lock_tests::traces::Traces;
use lock_tests::{ClusterGroup, SentinelGroup, TIMEOUT, eventually};

use crate::collector;
use crate::support::{assert_acquires, manager};

async fn until_warned_to_add(rules: &str) {
    let has_warned = async || !Traces::of_process().warnings(&format!("`{rules}`")).is_empty();
    eventually("the manager warns", TIMEOUT, has_warned).await;
}

#[tokio::test]
async fn sentinel_user_without_channels_is_told_what_to_add() {
    const RULES: &str = "+sentinel|master +sentinel|sentinels +subscribe &+switch-master &+try-failover";
    collector::install();
    let group = SentinelGroup::start();
    let sentinel = &group.sentinels[0];
    let url = format!("{}?sentinel_user=app&sentinel_password=pw", group.url());
    let set_rules = |rules: &str| {
        for sentinel in &group.sentinels {
            sentinel.user("app", "pw", &Vec::from_iter(rules.split(' ')));
        }
    };
    set_rules("+sentinel");
    let locks = manager(&url, "one").await;
    assert_acquires(&locks, "job").await;
    until_warned_to_add(RULES).await;

    set_rules(&format!("+sentinel|get-master-addr-by-name {RULES}"));
    let locks = manager(&url, "two").await;
    assert_acquires(&locks, "job").await;
    eventually("a manager reads both channels", TIMEOUT, async || {
        sentinel.cli(&["CLIENT", "LIST"]).contains(" sub=2 ")
    })
    .await;
}

#[tokio::test]
async fn cluster_user_without_cluster_nodes_is_told_what_to_add() {
    collector::install();
    let cluster = ClusterGroup::start();
    for node in cluster.nodes() {
        node.user("app", "pw", &["~*", "&*", "+@all", "-cluster", "+cluster|slots"]);
    }
    let url = format!("redis+cluster://app:pw@127.0.0.1:{}", cluster.node(0).port());
    assert_acquires(&manager(&url, "one").await, "job").await;
    until_warned_to_add("+cluster|nodes").await;
}
