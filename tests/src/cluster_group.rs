//! A Redis Cluster with three masters.

use std::time::{Duration, Instant};

use crate::redlock_group::start_all;
use crate::replication::{info, role, until_in_sync};
use crate::{Proxy, RedisServer, eventually_blocking};

/// The number of hash slots.
pub const SLOTS: u16 = 16384;
/// The timeout for the nodes to agree.
pub(crate) const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(60);
/// The time after which a manual failover is requested again.
const FAILOVER_RETRY: Duration = Duration::from_secs(6);
/// How many nodes have slots.
const MASTERS: usize = 3;
/// The milliseconds without a reply after which a node counts as failed.
const NODE_TIMEOUT: u32 = 1500;

/// Three masters with a third of the slots each, optionally with replicas. Node `n + 3` starts as
/// the replica of node `n`.
#[derive(Debug)]
pub struct ClusterGroup {
    nodes: Vec<RedisServer>,
    /// The nodes that are paused or killed, and must not be queried.
    is_down: Vec<bool>,
    proxies: Vec<Proxy>,
}

impl ClusterGroup {
    /// Three masters.
    pub fn start() -> ClusterGroup {
        ClusterGroup::assembled(MASTERS, false)
    }

    /// Three masters with a replica each.
    pub fn with_replicas() -> ClusterGroup {
        ClusterGroup::assembled(MASTERS * 2, false)
    }

    /// Three masters, each behind a proxy. The cluster redirects its clients to the proxies.
    pub fn behind_proxies() -> ClusterGroup {
        ClusterGroup::assembled(MASTERS, true)
    }

    fn assembled(count: usize, behind_proxies: bool) -> ClusterGroup {
        let nodes = start_all(count, |_, config| {
            config
                .cluster_node()
                .set("cluster-node-timeout", NODE_TIMEOUT)
                // A replica may be promoted however long its master has been unreachable.
                .set("cluster-replica-validity-factor", 0)
                .set("repl-ping-replica-period", 1)
                .set("repl-diskless-sync-delay", 0);
        });
        let proxies: Vec<_> = if behind_proxies {
            nodes.iter().map(|server| Proxy::to(server)).collect()
        } else {
            Vec::new()
        };
        for (node, proxy) in nodes.iter().zip(&proxies) {
            let (port, bus) = (proxy.port().to_string(), bus(node));
            node.cli(&["CONFIG", "SET", "cluster-announce-port", &port]);
            node.cli(&["CONFIG", "SET", "cluster-announce-bus-port", &bus]);
        }
        let group = ClusterGroup {
            is_down: vec![false; nodes.len()],
            nodes,
            proxies,
        };
        group.join();
        group
    }

    /// `redis+cluster://127.0.0.1:<port>,…`
    pub fn url(&self) -> String {
        self.url_with("", "")
    }

    /// The URL with `credentials` (`user:password@`) before the hosts, and `rest` after them.
    pub fn url_with(&self, credentials: &str, rest: &str) -> String {
        let ports: Vec<_> = if self.proxies.is_empty() {
            self.nodes.iter().map(RedisServer::port).collect()
        } else {
            self.proxies.iter().map(Proxy::port).collect()
        };
        let addresses: Vec<_> = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
        format!("redis+cluster://{credentials}{}{rest}", addresses.join(","))
    }

    /// A node by its number.
    pub fn node(&self, number: usize) -> &RedisServer {
        &self.nodes[number]
    }

    /// All nodes.
    pub fn nodes(&self) -> &[RedisServer] {
        &self.nodes
    }

    /// The proxies, if it was started behind proxies.
    pub fn proxies(&self) -> &[Proxy] {
        &self.proxies
    }

    /// The proxy in front of a node.
    pub fn proxy(&self, number: usize) -> &Proxy {
        &self.proxies[number]
    }

    /// The slot of a key.
    pub fn slot_of(&self, key: &str) -> u16 {
        self.running_node().cli(&["CLUSTER", "KEYSLOT", key]).parse().unwrap()
    }

    /// The number of the node that is the master of this key's slot.
    pub fn node_of(&self, key: &str) -> usize {
        self.master_of(self.slot_of(key))
    }

    /// The number of the node that is the master of this slot.
    pub fn master_of(&self, slot: u16) -> usize {
        let found = self.known_master_of(self.running_node(), slot);
        found.unwrap_or_else(|| panic!("slot {slot} has no master"))
    }

    /// A key with this prefix that belongs to node `number` now.
    pub fn key_on(&self, number: usize, prefix: &str) -> String {
        (0..1000)
            .map(|count| format!("{prefix}{count}"))
            .find(|key| self.node_of(key) == number)
            .expect("a third of the keys belongs to each node")
    }

    /// Pauses the node.
    pub fn pause(&mut self, number: usize) {
        self.nodes[number].pause();
        self.is_down[number] = true;
    }

    /// Resumes the node.
    pub fn resume(&mut self, number: usize) {
        self.nodes[number].resume();
        self.is_down[number] = false;
    }

    /// Kills the node.
    pub fn kill(&mut self, number: usize) {
        self.nodes[number].kill();
        self.is_down[number] = true;
    }

    /// Restarts a killed node, with its old identity and without its keys.
    pub fn restart(&mut self, number: usize) {
        self.nodes[number].restart();
        self.is_down[number] = false;
    }

    /// Waits until all running nodes agree that `slot` has another master than `old`. Returns that
    /// master.
    pub fn until_another_master_than(&self, old: usize, slot: u16) -> usize {
        let mut new = old;
        eventually_blocking("a replica is promoted", CONVERGENCE_TIMEOUT, || {
            let named: Vec<_> = self
                .running_nodes()
                .map(|node| self.known_master_of(node, slot))
                .collect();
            match named[0] {
                Some(number) if number != old && named.iter().all(|name| *name == named[0]) => new = number,
                _ => return false,
            }
            role(&self.nodes[new]) == "master"
        });
        self.until_ok();
        new
    }

    /// Promotes a replica by a manual failover, and waits until all nodes know it.
    pub fn hand_off_to(&self, replica: usize) {
        until_in_sync(&self.nodes[replica]);
        let id = self.id(replica);
        let mut requested: Option<Instant> = None;
        eventually_blocking("the replica is the master", CONVERGENCE_TIMEOUT, || {
            // A replica silently abandons a manual failover after five seconds, so request it again.
            if requested.is_none_or(|requested| requested.elapsed() > FAILOVER_RETRY) {
                let _is_master_by_now = self.nodes[replica].try_cli(&["CLUSTER", "FAILOVER"]);
                requested = Some(Instant::now());
            }
            self.running_nodes().all(|node| {
                let nodes = node.cli(&["CLUSTER", "NODES"]);
                nodes
                    .lines()
                    .any(|line| line.starts_with(&id) && line.contains("master") && line.contains('-'))
                    && role(&self.nodes[replica]) == "master"
            })
        });
    }

    /// Waits until all running nodes report a healthy cluster.
    pub fn until_ok(&self) {
        eventually_blocking("the cluster is healthy", CONVERGENCE_TIMEOUT, || {
            self.running_nodes()
                .all(|node| node.cli(&["CLUSTER", "INFO"]).contains("cluster_state:ok"))
        });
    }

    /// The indices of the current masters.
    pub fn masters(&self) -> Vec<usize> {
        let numbers = (0..self.nodes.len()).filter(|number| !self.is_down[*number]);
        numbers
            .filter(|number| role(&self.nodes[*number]) == "master")
            .collect()
    }

    /// The node's id.
    pub fn id(&self, number: usize) -> String {
        self.nodes[number].cli(&["CLUSTER", "MYID"])
    }

    fn join(&self) {
        let width = usize::from(SLOTS) / MASTERS;
        for (number, node) in self.nodes.iter().enumerate() {
            node.cli(&["CLUSTER", "SET-CONFIG-EPOCH", &(number + 1).to_string()]);
            if number < MASTERS {
                let last = if number + 1 == MASTERS {
                    usize::from(SLOTS) - 1
                } else {
                    (number + 1) * width - 1
                };
                // Redis 6 has no ADDSLOTSRANGE.
                let slots: Vec<_> = (number * width..=last).map(|slot| slot.to_string()).collect();
                let command: Vec<_> = ["CLUSTER", "ADDSLOTS"]
                    .into_iter()
                    .chain(slots.iter().map(String::as_str))
                    .collect();
                node.cli(&command);
            }
            // Introduce every pair, so that no node has to wait for gossip.
            for other in &self.nodes[..number] {
                node.cli(&["CLUSTER", "MEET", "127.0.0.1", &other.port().to_string(), &bus(other)]);
            }
        }
        let count = format!("cluster_known_nodes:{}", self.nodes.len());
        eventually_blocking("the nodes know each other", CONVERGENCE_TIMEOUT, || {
            self.nodes.iter().all(|node| {
                let info = node.cli(&["CLUSTER", "INFO"]);
                info.contains(&count) && !node.cli(&["CLUSTER", "NODES"]).contains("handshake")
            })
        });
        for number in MASTERS..self.nodes.len() {
            let master = self.id(number - MASTERS);
            self.nodes[number].cli(&["CLUSTER", "REPLICATE", &master]);
        }
        let replicas = self.nodes.len() - MASTERS;
        eventually_blocking(
            "all know the replicas, which follow their masters",
            CONVERGENCE_TIMEOUT,
            || {
                let known = |node: &RedisServer| node.cli(&["CLUSTER", "NODES"]).matches("slave ").count();
                self.nodes.iter().all(|node| known(node) == replicas)
                    && self.nodes[MASTERS..]
                        .iter()
                        .all(|node| info(node, "replication", "master_link_status").as_deref() == Some("up"))
            },
        );
        self.until_ok();
        // A new replica can take two seconds to acknowledge its first bytes. Until then, it seems
        // to be still loading, so a manager would not wait for it.
        for master in &self.nodes[..replicas] {
            eventually_blocking("the replica acknowledges its master", CONVERGENCE_TIMEOUT, || {
                let fields = info(master, "replication", "slave0").unwrap_or_default();
                fields.contains("state=online") && !fields.contains("offset=0,")
            });
        }
    }

    /// The master of a slot, as `node` knows it.
    fn known_master_of(&self, node: &RedisServer, slot: u16) -> Option<usize> {
        let nodes = node.cli(&["CLUSTER", "NODES"]);
        let line = nodes.lines().find(|line| {
            let mut words = line.split(' ');
            let alive = words.nth(2).is_some_and(|flags| !flags.contains("fail"));
            alive && words.skip(5).any(|range| covers(range, slot))
        })?;
        let bus = line.split('@').nth(1)?.split([' ', ',']).next()?;
        self.nodes.iter().position(|node| self::bus(node) == bus)
    }

    /// Whether all running nodes know that `owner` has this slot.
    pub(crate) fn all_know(&self, slot: u16, owner: usize) -> bool {
        self.running_nodes()
            .all(|node| self.known_master_of(node, slot) == Some(owner))
    }

    fn running_nodes(&self) -> impl Iterator<Item = &RedisServer> {
        let nodes = self.nodes.iter().zip(&self.is_down);
        nodes.filter(|(_, is_down)| !**is_down).map(|(node, _)| node)
    }

    fn running_node(&self) -> &RedisServer {
        self.running_nodes().next().expect("a node is running")
    }
}

/// Whether a slot range from `CLUSTER NODES` (`first-last` or `slot`) contains this slot.
fn covers(range: &str, slot: u16) -> bool {
    let (first, last) = range.split_once('-').unwrap_or((range, range));
    // A migrating slot is written as `[slot->-node]`, which does not parse.
    match (first.parse::<u16>(), last.parse::<u16>()) {
        (Ok(first), Ok(last)) => (first..=last).contains(&slot),
        _ => false,
    }
}

/// The port of a node's bus.
fn bus(node: &RedisServer) -> String {
    (node.port() + 10_000).to_string()
}
