//! The locks that the servers have granted, by claim.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

/// Every grant of every server.
#[derive(Default)]
pub(super) struct Votes {
    quorum: usize,
    /// The grants, indexed by lock and claim.
    grants: BTreeMap<(Vec<u8>, Vec<u8>), Grants>,
    /// Claims that have become holds.
    held: BTreeSet<Vec<u8>>,
    /// Counts the joins of shared locks and semaphores, to put them in order.
    joins: u64,
}

/// The grants of one lock to one claim.
#[derive(Default)]
struct Grants {
    /// The fencing tokens that each server issued. A release removes the server's entry.
    servers: BTreeMap<usize, Vec<Range<u64>>>,
    /// The time of the last grant.
    at: Duration,
    /// The time of each server's last grant.
    granted: BTreeMap<usize, Duration>,
    /// The time of the last release that each server has executed.
    released: BTreeMap<usize, Duration>,
    /// The value of `Votes::joins` when this claim joined the lock's holders.
    joined: u64,
}

impl Grants {
    /// Whether `fence` can come from a hand-off, which uses a later token of the same grant.
    fn is_handed_on(&self, fence: u64) -> bool {
        self.servers.values().flatten().all(|fences| fences.start < fence)
    }

    /// Whether `fence` equals a vote, or is one above it. That need not be the highest vote, which
    /// can come after a quorum has answered.
    fn lead_to(&self, fence: u64) -> bool {
        let mut votes = self.servers.values().flatten().map(|fences| fences.start);
        votes.any(|vote| vote == fence || vote + 1 == fence)
    }
}

impl Votes {
    pub(super) fn new(quorum: usize) -> Self {
        Self {
            quorum,
            ..Self::default()
        }
    }

    /// Records that a server granted a lock or fencing tokens to a claim. `fences` may be empty.
    pub(super) fn add(&mut self, server: usize, lock: &[u8], claim: &[u8], fences: Range<u64>, at: Duration) {
        let grants = self.grants.entry((lock.to_vec(), claim.to_vec())).or_default();
        if !fences.is_empty() {
            grants.servers.entry(server).or_default().push(fences);
        }
        grants.granted.insert(server, at);
        grants.at = at;
    }

    /// Records that the claim joined the lock's holders.
    pub(super) fn join(&mut self, lock: &[u8], claim: &[u8]) {
        self.joins += 1;
        let grants = self.grants.entry((lock.to_vec(), claim.to_vec())).or_default();
        grants.joined = self.joins;
    }

    /// Whether `one` joined the holders of the lock before `other`.
    pub(super) fn joined_before(&self, lock: &[u8], one: &[u8], other: &[u8]) -> bool {
        let joined = |claim: &[u8]| {
            let grants = self.grants.get(&(lock.to_vec(), claim.to_vec()));
            grants.map_or(0, |grants| grants.joined)
        };
        joined(one) < joined(other)
    }

    /// Records that a server executed a release. `found` tells whether the claim held the lock.
    pub(super) fn release(&mut self, server: usize, lock: &[u8], claim: &[u8], found: bool, at: Duration) {
        let grants = self.grants.entry((lock.to_vec(), claim.to_vec())).or_default();
        grants.released.insert(server, at);
        if found {
            grants.servers.remove(&server);
        }
    }

    /// Returns the time of the claim's last release, if the server granted the lock after it.
    /// Returns `None` if the claim became a hold, because its process then knew about the lock.
    pub(super) fn came_after_release(&self, server: usize, lock: &[u8], claim: &[u8]) -> Option<Duration> {
        let grants = self.grants.get(&(lock.to_vec(), claim.to_vec()))?;
        let (released, granted) = (grants.released.get(&server)?, grants.granted.get(&server)?);
        (!self.held.contains(claim) && released < granted).then_some(*released)
    }

    /// The time at which a server last granted the lock to the claim.
    pub(super) fn last(&self, lock: &[u8], claim: &[u8]) -> Option<Duration> {
        let grants = self.grants.get(&(lock.to_vec(), claim.to_vec()))?;
        (!grants.granted.is_empty()).then_some(grants.at)
    }

    /// Finds the claim behind a new hold. A quorum must have granted it each of the locks.
    ///
    /// - A released claim qualifies only if it has several keys, because it then retries.
    /// - A claim of an earlier hold qualifies only after a hand-off.
    /// - If several qualify, prefer one whose votes produce `fence`, and then the latest.
    pub(super) fn claim(&mut self, locks: &[Vec<u8>], machine: usize, fence: u64) -> Option<Vec<u8>> {
        let owner = format!(" m{machine}").into_bytes();
        let fits = |grants: &Grants| {
            let fits = |granted: &&Vec<Range<u64>>| granted.iter().any(|fences| self.fits(fences, fence));
            grants.servers.values().filter(fits).count() >= self.quorum
        };
        let is_hold = |claim: &Vec<u8>, grants: &Grants| {
            (!self.held.contains(claim) || (self.quorum == 1 && grants.is_handed_on(fence)))
                && (grants.released.is_empty()
                    || (locks.len() > 1 && grants.released.values().all(|at| *at <= grants.at)))
                && fits(grants)
        };
        let claims = self.grants.keys().filter(|(lock, _)| locks.first() == Some(lock));
        let found = claims
            .map(|(_, claim)| claim)
            .filter(|claim| claim.ends_with(&owner))
            .filter_map(|claim| {
                let of_lock = |lock: &Vec<u8>| self.grants.get(&(lock.clone(), claim.clone()));
                let each: Vec<_> = locks.iter().map_while(of_lock).collect();
                (each.len() == locks.len() && each.iter().all(|grants| is_hold(claim, grants))).then_some((claim, each))
            })
            // If the locks were granted one by one, only the last grant matches the fencing token.
            .max_by_key(|(_, each)| {
                let leads = each.iter().any(|grants| grants.lead_to(fence));
                (leads, each.iter().map(|grants| grants.at).max())
            })
            .map(|(claim, _)| claim.clone());
        self.held.extend(found.clone());
        found
    }

    /// Whether a grant is consistent with `fence`. A single server must have issued that token. A
    /// Redlock vote must not be above it.
    fn fits(&self, granted: &Range<u64>, fence: u64) -> bool {
        if self.quorum == 1 {
            granted.contains(&fence)
        } else {
            granted.start <= fence
        }
    }
}
