//! Counts the events of a run.

use std::collections::BTreeMap;
use std::fmt;

use lock_runtime::LostReason;

/// Counts over one run, or over many.
#[derive(Debug, Clone, Default)]
pub struct Tally {
    /// Granted leases.
    pub acquired: u64,
    /// Acquires that ended with a conflict.
    pub conflicts: u64,
    /// Acquires without a definite reply.
    pub unavailable: u64,
    /// Acquires that were cancelled half-way.
    pub abandoned: u64,
    /// Bodies that an overloaded lock has completed.
    pub served: u64,
    /// Leases on several locks.
    pub several: u64,
    /// Leases that joined other holders.
    pub joined: u64,
    /// Re-entries into a hold.
    pub reentered: u64,
    /// Writes that were rejected because of a stale fencing token.
    pub refused: u64,
    /// Violations that clock drift or data loss excuse.
    pub allowed: u64,
    /// Locks taken by a request that arrived after its manager had shut down.
    pub late: u64,
    /// Reported losses, by reason.
    pub lost: BTreeMap<String, u64>,
}

impl Tally {
    pub(super) fn lose(&mut self, reason: LostReason) {
        *self.lost.entry(format!("{reason:?}").to_lowercase()).or_default() += 1;
    }

    /// Adds another run's counts.
    pub fn add(&mut self, other: &Self) {
        self.acquired += other.acquired;
        self.conflicts += other.conflicts;
        self.unavailable += other.unavailable;
        self.abandoned += other.abandoned;
        self.served += other.served;
        self.several += other.several;
        self.joined += other.joined;
        self.reentered += other.reentered;
        self.refused += other.refused;
        self.allowed += other.allowed;
        self.late += other.late;
        for (reason, count) in &other.lost {
            *self.lost.entry(reason.clone()).or_default() += count;
        }
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut line = |name: &str, count: u64| writeln!(f, "  {name:<40} {count:>12}");
        line("acquisitions", self.acquired)?;
        line("conflicts", self.conflicts)?;
        line("unavailable (no definite reply)", self.unavailable)?;
        line("acquires given up half-way", self.abandoned)?;
        line("bodies completed in an overload", self.served)?;
        line("leases on several locks", self.several)?;
        line("leases beside other holders", self.joined)?;
        line("re-entries", self.reentered)?;
        for (reason, count) in &self.lost {
            line(&format!("leases lost: {reason}"), *count)?;
        }
        line("stale writes that fences stopped", self.refused)?;
        line("overlaps beyond the promised bounds", self.allowed)?;
        line("locks that came after a shutdown", self.late)
    }
}
