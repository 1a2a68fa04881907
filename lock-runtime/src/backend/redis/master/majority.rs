//! [`Majority`]: when most masters of a cluster have vouched for one, by its CLUSTER NODES.
//!
//! A node pings each other one at least twice in a node timeout. So one that has just answered has
//! heard of this master too recently to vote against it, whatever that timeout is.

use std::time::Duration;

use crate::background::clock::BootInstant;

/// A master that wakes from a pause reads old pongs as new, just before it reads that it has been
/// replaced. So a pong counts only if the node is still a master this much later.
const SETTLING: Duration = Duration::from_millis(250);

#[derive(Debug, Default)]
pub(super) struct Majority {
    /// When the last word that counts was given.
    settled: Option<BootInstant>,
    /// When a newer word was given, and when the manager has read it.
    unsettled: Option<(BootInstant, BootInstant)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Contact {
    /// Too few masters answer this node, or it is no master any more.
    Lost,
    Ago(Duration),
    /// No replica could be promoted.
    Unneeded,
}

impl Majority {
    /// Returns when the majority has last vouched, or `None` if it does not now. The `contact` was
    /// `asked` for and `answered` at those times.
    pub(super) fn update(
        &mut self,
        contact: Contact,
        asked: BootInstant,
        answered: BootInstant,
    ) -> Option<BootInstant> {
        let silence = match contact {
            Contact::Lost => return None,
            Contact::Unneeded => return Some(asked),
            Contact::Ago(silence) => silence,
        };
        if let Some((given, _)) = self.unsettled.take_if(|(_, read)| *read <= asked.minus(SETTLING)) {
            self.settled = Some(given);
        }
        self.unsettled.get_or_insert((asked.minus(silence), answered));
        self.settled
    }
}

impl Contact {
    /// `nodes` is the node's reply to CLUSTER NODES at its time `now_ms`.
    pub(super) fn of(nodes: &str, now_ms: u64) -> Self {
        let lines: Vec<Vec<_>> = nodes.lines().map(|line| line.split(' ').collect()).collect();
        let has_flag = |line: &[&str], flag| line.get(2).is_some_and(|flags| flags.split(',').any(|it| it == flag));
        let Some(own) = lines.iter().find(|line| has_flag(line, "myself")) else {
            return Self::Unneeded;
        };
        if !has_flag(own, "master") {
            return Self::Lost;
        }
        let replicas = Vec::from_iter(lines.iter().filter(|line| line.get(3) == own.first()));
        // Only a master with slots votes.
        let voters = Vec::from_iter(lines.iter().filter(|line| line.len() > 8));
        let mut silences = Vec::from_iter(voters.iter().filter_map(|line| match line[..] {
            _ if *line == own => Some(0),
            [_, _, _, _, "0", pong_received, _, "connected", ..] => {
                Some(now_ms.saturating_sub(pong_received.parse().ok()?))
            }
            _ => None,
        }));
        silences.sort_unstable();
        match silences.get(voters.len() / 2) {
            _ if replicas.is_empty() => Self::Unneeded,
            None => Self::Lost,
            // Only a majority can declare a node failed, so this master has been in touch since.
            Some(_) if replicas.iter().all(|line| has_flag(line, "fail")) => Self::Unneeded,
            Some(silence) => Self::Ago(Duration::from_millis(*silence)),
        }
    }
}

#[cfg(test)]
mod tests;
