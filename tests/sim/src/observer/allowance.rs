//! The faults that exceed the library's assumptions, and excuse a violation.

use std::time::Duration;

/// The data losses of a run, and whether its clocks drift too much.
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

    /// Whether two holds may overlap if the first was requested at `from`.
    ///
    /// A single server that loses its data grants its locks again. With Redlock, a minority may
    /// lose its data without that effect.
    pub fn covers(&self, from: Duration, to: Duration) -> bool {
        self.beyond || (self.servers == 1 && self.losses.iter().any(|(at, _)| (from..=to).contains(at)))
    }

    /// The number of servers that may have lost a lease that was requested at `from`.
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
