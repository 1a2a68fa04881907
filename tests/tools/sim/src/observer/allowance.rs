//! The faults that exceed the library's assumptions, and excuse a violation.

use std::time::Duration;

/// Records a run's data losses and excessive clock drift, which can excuse a violation.
#[derive(Debug)]
pub struct Allowance {
    servers: usize,
    beyond: bool,
    /// The time and the server of each data loss.
    losses: Vec<(Duration, usize)>,
}

impl Allowance {
    pub(super) fn new(servers: usize, beyond: bool) -> Self {
        Self {
            servers,
            beyond,
            losses: Vec::new(),
        }
    }

    /// Whether the run exceeds the assumptions from the start.
    pub fn is_beyond(&self) -> bool {
        self.beyond
    }

    /// Records that a server has lost its data.
    pub fn lost(&mut self, server: usize, at: Duration) {
        self.losses.push((at, server));
    }

    /// Whether a fault between `from` and `to` excuses two overlapping holds.
    ///
    /// Data loss is an excuse only on a single server. Redlock must tolerate it on a minority.
    pub fn covers(&self, from: Duration, to: Duration) -> bool {
        self.beyond || (self.servers == 1 && self.losses.iter().any(|(at, _)| (from..=to).contains(at)))
    }

    /// Returns the number of servers that have lost their data since `from`.
    pub fn forgot(&self, from: Duration) -> usize {
        let mut servers: Vec<_> = self
            .losses
            .iter()
            .filter(|(at, _)| *at >= from)
            .map(|(_, server)| *server)
            .collect();
        servers.sort_unstable();
        servers.dedup();
        servers.len()
    }
}
