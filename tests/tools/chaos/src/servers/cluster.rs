//! Three masters with a replica each. The cluster redirects its clients to a proxy for each node.

use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use fastrand::Rng;
use lock_tests::{ClusterGroup, Proxy, RedisServer};

use super::{Fault, Servers, follows, lag, links, role, run_command, seconds, stretch, until};

/// The hash tag of the queue's keys.
const QUEUE: &str = "{queue:lock:}";
/// Redis's default for `cluster-node-timeout`, in milliseconds.
const DEFAULT_NODE_TIMEOUT: &str = "15000";

/// The nodes of a cluster.
pub(crate) struct Cluster {
    // Dropped first, so that nobody connects to a dead node.
    links: Vec<Proxy>,
    group: ClusterGroup,
}

impl Cluster {
    pub(crate) fn start(rtt: Duration) -> Result<Cluster> {
        let group = ClusterGroup::with_replicas();
        let links: Vec<Proxy> = group
            .nodes()
            .iter()
            .map(|node| Proxy::with_rtt(node.port(), rtt))
            .collect();
        for (node, link) in group.nodes().iter().zip(&links) {
            announce(node, link)?;
        }
        let cluster = Cluster { links, group };
        until("the nodes know where clients find them", || {
            cluster.group.nodes().iter().all(|node| {
                let known = node.try_cli(&["CLUSTER", "NODES"]).unwrap_or_default();
                cluster
                    .links
                    .iter()
                    .all(|link| known.contains(&format!("127.0.0.1:{}@", link.port())))
            })
        })?;
        Ok(cluster)
    }

    /// Whether three masters serve all slots, and three replicas are connected to them.
    fn is_healthy(&self) -> bool {
        let nodes = self.group.nodes();
        let masters = nodes.iter().filter(|node| role(node).as_deref() == Some("master"));
        let serves = |node: &RedisServer| {
            let info = node.try_cli(&["CLUSTER", "INFO"]).unwrap_or_default();
            info.contains("cluster_state:ok")
        };
        masters.count() == 3 && nodes.iter().filter(|node| follows(node)).count() == 3 && nodes.iter().all(serves)
    }

    /// Marks all slots as stable. A node can keep a slot in the migrating state after a migration,
    /// and the cluster would then not recover from the next failover.
    fn close_slots(&self) {
        for node in self.group.nodes() {
            let nodes = node.try_cli(&["CLUSTER", "NODES"]).unwrap_or_default();
            let own = nodes.lines().find(|line| line.contains("myself")).unwrap_or_default();
            for open in own.split(' ').filter_map(|word| word.strip_prefix('[')) {
                let slot = open.split('-').next().unwrap_or_default();
                // If this fails, the health check that follows will notice.
                drop(node.try_cli(&["CLUSTER", "SETSLOT", slot, "STABLE"]));
            }
        }
    }

    fn revive(&mut self, number: usize) -> Result<()> {
        self.group.restart(number);
        // The restart has reset the announced port.
        announce(self.group.node(number), &self.links[number])
    }

    fn slot_on(&self, master: usize) -> Result<u16> {
        let mut slots = (0..lock_tests::cluster_group::SLOTS).step_by(64);
        let slot = slots.find(|slot| self.group.master_of(*slot) == master);
        slot.context("a master has slots")
    }

    fn replicas_of(&self, master: usize) -> Vec<&RedisServer> {
        let id = self.group.id(master);
        let is_replica = |node: &&RedisServer| {
            let nodes = node.try_cli(&["CLUSTER", "NODES"]).unwrap_or_default();
            nodes.contains(&format!("myself,slave {id}"))
        };
        self.group.nodes().iter().filter(is_replica).collect()
    }

    /// Leaves the master alone with the clients for `length`, and has the other nodes replace it.
    /// The replica's link gets `link_fault`.
    ///
    /// No command cuts a node off the cluster's bus. So the two sides take turns: each runs while
    /// the other is stopped, and the replica gets nothing that the master has written alone.
    fn partition(&mut self, master: usize, link_fault: Fault, length: Duration) -> Result<()> {
        let slot = self.slot_on(master)?;
        let others = (0..self.links.len()).filter(|node| *node != master);
        // With the group's short timeout, the master would refuse writes almost at once.
        let setting = self.group.node(master).cli(&["CONFIG", "GET", "cluster-node-timeout"]);
        let short_timeout = setting.lines().nth(1).context("a node has a timeout")?;
        set_node_timeout(self.group.node(master), DEFAULT_NODE_TIMEOUT)?;

        // The replica uses the announced port too, so its link passes the proxy.
        self.links[master].freeze_senders_of("REPLCONF");
        others.clone().for_each(|node| self.group.pause(node));
        if link_fault == Fault::Cut {
            run_command(self.group.node(master), &["CLIENT", "KILL", "TYPE", "replica"])?;
        }
        thread::sleep(length);

        self.group.pause(master);
        self.links[master].cut();
        self.links[master].thaw();
        others.for_each(|node| self.group.resume(node));
        self.group.until_another_master_than(master, slot);

        self.group.resume(master);
        set_node_timeout(self.group.node(master), short_timeout)
    }

    fn migrate(&self, length: Duration, random: &mut Rng) -> Result<String> {
        // Migrate a hot lock, or the lock with permits, which keeps its holders in a second key.
        let lock = if random.bool() {
            random.u64(..crate::client::HOT)
        } else {
            crate::client::EXPORT
        };
        let key = format!("lock:{}", crate::client::name(lock));
        let slot = self.group.slot_of(&key);
        let from = self.group.master_of(slot);
        let others: Vec<usize> = self
            .group
            .masters()
            .into_iter()
            .filter(|number| *number != from)
            .collect();
        let to = random.choice(others).context("another master")?;
        let migration = self.group.migrate(slot, to);
        thread::sleep(length / 2);
        for key in migration.keys().iter().filter(|_| random.bool()) {
            migration.move_key(key);
        }
        thread::sleep(length / 2);
        migration.finish();
        Ok(format!("slot {slot} of {key} from {from} to {to}"))
    }
}

/// Makes the cluster redirect this node's clients to its proxy.
fn announce(node: &RedisServer, link: &Proxy) -> Result<()> {
    let (port, bus) = (link.port().to_string(), (node.port() + 10_000).to_string());
    run_command(node, &["CONFIG", "SET", "cluster-announce-port", &port])?;
    run_command(node, &["CONFIG", "SET", "cluster-announce-bus-port", &bus])
}

fn set_node_timeout(node: &RedisServer, milliseconds: &str) -> Result<()> {
    run_command(node, &["CONFIG", "SET", "cluster-node-timeout", milliseconds])
}

impl Servers for Cluster {
    fn url(&self) -> String {
        let addresses: Vec<_> = self
            .links
            .iter()
            .map(|link| format!("127.0.0.1:{}", link.port()))
            .collect();
        format!("redis+cluster://{}", addresses.join(","))
    }

    fn faults(&self) -> &'static [Fault] {
        &[
            Fault::FailOver,
            Fault::HandOff,
            Fault::Migrate,
            Fault::Migrate,
            Fault::Restart,
            Fault::Pause,
            Fault::Flush,
            Fault::Fill,
            Fault::Cut,
            Fault::Freeze,
            Fault::LoseReplies,
            Fault::Delay,
            Fault::Lag,
            Fault::Partition,
        ]
    }

    fn links(&self) -> &[Proxy] {
        &self.links
    }

    fn lossy_faults(&self) -> &'static [Fault] {
        // A paused master may be replaced.
        &[
            Fault::FailOver,
            Fault::HandOff,
            Fault::Restart,
            Fault::Pause,
            Fault::Flush,
            Fault::Partition,
        ]
    }

    fn job_losing_faults(&self) -> Option<&'static [Fault]> {
        // The replica copies an empty master. A failover promotes the replica that has confirmed.
        Some(&[Fault::Flush, Fault::Restart])
    }

    fn inject(&mut self, fault: Fault, length: Duration, random: &mut Rng) -> Result<String> {
        // All jobs are on one master, and the locks are on all three.
        let number = if matches!(fault, Fault::Lag | Fault::Partition) || random.bool() {
            self.group.node_of(QUEUE)
        } else {
            random.choice(self.group.masters()).context("no master")?
        };
        let mut what = format!("{} of node {number} ({})", fault.name(), seconds(length));
        match fault {
            Fault::FailOver => {
                let slot = self.slot_on(number)?;
                self.group.kill(number);
                let new = self.group.until_another_master_than(number, slot);
                thread::sleep(length);
                self.revive(number)?;
                what = format!("{what}, to {new}");
            }
            Fault::HandOff => {
                let masters = self.group.masters();
                let replicas: Vec<_> = (0..self.links.len()).filter(|node| !masters.contains(node)).collect();
                let replica = random.choice(replicas).context("no replica")?;
                self.group.hand_off_to(replica);
                what = format!("{} to node {replica}", fault.name());
            }
            Fault::Migrate => what = format!("{}: {}", fault.name(), self.migrate(length, random)?),
            Fault::Restart => {
                self.group.kill(number);
                self.revive(number)?;
            }
            Fault::Pause => {
                self.group.pause(number);
                if random.bool() {
                    // The clients then open their connections to a master that does not reply.
                    self.links[number].cut();
                }
                thread::sleep(length);
                self.group.resume(number);
            }
            Fault::Lag => {
                let length = stretch(length, random);
                lag(&self.replicas_of(number), length, random);
                what = format!("lag behind node {number} ({})", seconds(length));
            }
            Fault::Partition => {
                let length = stretch(length, random);
                let link_fault = if random.bool() { Fault::Cut } else { Fault::Freeze };
                self.partition(number, link_fault, length)?;
                what = format!(
                    "partition of node {number} ({}, {})",
                    link_fault.name(),
                    seconds(length)
                );
            }
            Fault::Flush => run_command(self.group.node(number), &["FLUSHALL"])?,
            Fault::Fill => {
                run_command(self.group.node(number), &["CONFIG", "SET", "maxmemory", "1"])?;
                thread::sleep(length);
                run_command(self.group.node(number), &["CONFIG", "SET", "maxmemory", "0"])?;
            }
            _ if links::inject(&self.links[number], fault, length, random) => {}
            other => bail!("`{}` is not a fault of a cluster", other.name()),
        }
        // The next fault needs a healthy cluster.
        self.close_slots();
        until("three masters with a replica each", || self.is_healthy())?;
        Ok(what)
    }

    fn until_healthy(&mut self) -> Result<()> {
        until("three masters with a replica each", || self.is_healthy())
    }

    fn all(&self) -> Vec<&RedisServer> {
        self.group.nodes().iter().collect()
    }
}
