//! Migrates a slot between two cluster nodes, step by step.

use crate::cluster_group::{CONVERGENCE_TIMEOUT, ClusterGroup};
use crate::{RedisServer, eventually_blocking};

/// A slot migration in progress. Dropping this value does not finish it.
///
/// The old node replies with ASK for a key that has moved, and with TRYAGAIN if only some keys of a
/// request have moved.
#[derive(Debug)]
pub struct Migration<'a> {
    cluster: &'a ClusterGroup,
    slot: u16,
    from: usize,
    to: usize,
}

impl ClusterGroup {
    /// Starts to migrate a slot to node `to`, without moving a key.
    pub fn migrate(&self, slot: u16, to: usize) -> Migration<'_> {
        let migration = Migration {
            cluster: self,
            slot,
            from: self.master_of(slot),
            to,
        };
        let slot = slot.to_string();
        // The new node must be ready before the old one redirects clients to it.
        migration
            .new_node()
            .cli(&["CLUSTER", "SETSLOT", &slot, "IMPORTING", &self.id(migration.from)]);
        migration
            .old_node()
            .cli(&["CLUSTER", "SETSLOT", &slot, "MIGRATING", &self.id(to)]);
        migration
    }

    /// Moves a slot with all its keys to node `to`.
    pub fn move_slot(&self, slot: u16, to: usize) {
        let migration = self.migrate(slot, to);
        migration.move_keys();
        migration.finish();
    }
}

impl Migration<'_> {
    /// The keys of the slot that are still on the old node.
    pub fn keys(&self) -> Vec<String> {
        let slot = self.slot.to_string();
        let keys = self.old_node().cli(&["CLUSTER", "GETKEYSINSLOT", &slot, "10000"]);
        keys.lines().map(str::to_owned).collect()
    }

    /// Moves one key, if it exists.
    pub fn move_key(&self, key: &str) {
        let port = self.new_node().port().to_string();
        // REPLACE, because the new node may still have the key from before a restart.
        self.old_node()
            .cli(&["MIGRATE", "127.0.0.1", &port, "", "0", "5000", "REPLACE", "KEYS", key]);
    }

    /// Moves all keys.
    pub fn move_keys(&self) {
        for key in self.keys() {
            self.move_key(&key);
        }
    }

    /// Moves the remaining keys, assigns the slot, and waits until all nodes know that.
    pub fn finish(self) {
        let (slot, id) = (self.slot.to_string(), self.cluster.id(self.to));
        // Clients can create keys on the old node until it gives up the slot.
        loop {
            self.move_keys();
            self.new_node().cli(&["CLUSTER", "SETSLOT", &slot, "NODE", &id]);
            if self
                .old_node()
                .try_cli(&["CLUSTER", "SETSLOT", &slot, "NODE", &id])
                .is_ok()
            {
                break;
            }
        }
        eventually_blocking("all nodes know who has the slot", CONVERGENCE_TIMEOUT, || {
            self.cluster.all_know(self.slot, self.to)
        });
    }

    fn old_node(&self) -> &RedisServer {
        self.cluster.node(self.from)
    }

    fn new_node(&self) -> &RedisServer {
        self.cluster.node(self.to)
    }
}
