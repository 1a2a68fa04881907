//! Collects the reports of the clients and the nemesis.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::{Mutex, MutexGuard, PoisonError};

use lock_tests::holds::{Hold, Violations};

use crate::client::{EXPORT, PERMITS};
use crate::protocol::Line;
use crate::revisions::Revision;

/// The number of unexpected errors whose text is kept.
const KEPT: usize = 20;

/// The record, for all threads of the parent.
#[derive(Default)]
pub(crate) struct Shared(Mutex<Record>);

impl Shared {
    pub(crate) fn lock(&self) -> MutexGuard<'_, Record> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The counts and holds of a whole run.
#[derive(Default)]
pub(crate) struct Record {
    pub(crate) acquired: u64,
    pub(crate) acquired_by: HashMap<Revision, usize>,
    pub(crate) served: u64,
    pub(crate) conflicts: u64,
    pub(crate) unknowns: u64,
    pub(crate) unavailable: u64,
    pub(crate) unreleased: u64,
    /// The number of lost leases, by cause.
    pub(crate) lost: BTreeMap<String, u64>,
    /// Leases that were lost while a body ran.
    losses: Vec<Loss>,
    /// The client, start and end of each pause.
    pauses: Vec<(u32, u64, u64)>,
    /// The holds that have ended, by key.
    holds: BTreeMap<u64, Vec<Hold>>,
    /// The confirmed jobs that were looked for.
    pub(crate) jobs_checked: u64,
    pub(crate) jobs_unconfirmed: u64,
    /// The number of confirmed jobs that were missing, by the fault before.
    pub(crate) jobs_lost: BTreeMap<String, u64>,
    /// The same for the faults that may lose jobs.
    pub(crate) jobs_excused: BTreeMap<String, u64>,
    /// The number of faults of each kind.
    pub(crate) faults: BTreeMap<String, u64>,
    /// The description of the latest fault.
    pub(crate) latest: String,
    /// The first unexpected errors.
    pub(crate) errors: Vec<String>,
    pub(crate) error_count: u64,
    pub(crate) crashed: u64,
    pub(crate) clients: u64,
    /// The key and the hold of each running body, by client and id.
    open: HashMap<(u32, u64), (u64, Hold)>,
    /// The clients that were killed.
    killed: HashSet<u32>,
    /// The clients that have announced a normal exit.
    ended: HashSet<u32>,
    /// The clients whose output is still open.
    left: HashSet<u32>,
}

/// The times at which a client's lease was lost and its body ended.
struct Loss {
    client: u32,
    lost: u64,
    ended: u64,
}

impl Record {
    /// Checks the holds of each key.
    pub(crate) fn violations(&self) -> Violations {
        let mut violations = Violations::default();
        for (key, holds) in &self.holds {
            violations.check(holds.clone(), if *key == EXPORT { PERMITS as usize } else { 1 });
        }
        violations
    }

    pub(crate) fn started(&mut self, client: u32) {
        self.clients += 1;
        self.left.insert(client);
    }

    /// Records a client's message. `line` is `None` if `text` did not parse.
    pub(crate) fn record_line(&mut self, client: u32, revision: Revision, line: Option<Line>, text: &str) {
        match line {
            Some(Line::Started {
                id,
                key,
                fence,
                requested,
                granted,
            }) => {
                self.acquired += 1;
                *self.acquired_by.entry(revision).or_default() += 1;
                let hold = Hold {
                    fence,
                    requested,
                    granted,
                    until: granted,
                };
                self.open.insert((client, id), (key, hold));
            }
            Some(Line::Ended { id, at }) => self.close(client, id, at),
            Some(Line::Lost { id, until, at, cause }) => {
                self.close(client, id, until);
                self.losses.push(Loss {
                    client,
                    lost: until,
                    ended: at,
                });
                *self.lost.entry(cause).or_default() += 1;
            }
            Some(Line::LostOutside { cause }) => *self.lost.entry(cause).or_default() += 1,
            Some(Line::Served) => self.served += 1,
            Some(Line::Conflict) => self.conflicts += 1,
            Some(Line::Unknown) => self.unknowns += 1,
            Some(Line::Unavailable) => self.unavailable += 1,
            Some(Line::Unreleased) => self.unreleased += 1,
            Some(Line::Error(what)) => self.record_error(what),
            Some(Line::Exit) => {
                self.ended.insert(client);
            }
            // A client that was killed in the middle of a line.
            None if self.killed.contains(&client) => {}
            None => self.record_error(format!("a client sent an invalid line: {text}")),
        }
    }

    /// Marks a client as killed. Call this before the kill, so that it does not count as a crash.
    pub(crate) fn killed(&mut self, client: u32) {
        self.killed.insert(client);
    }

    pub(crate) fn paused(&mut self, client: u32, from: u64, until: u64) {
        self.pauses.push((client, from, until));
    }

    /// The nanoseconds from each loss to the end of its body, without the time that the client was
    /// paused.
    pub(crate) fn reactions(&self) -> Vec<u64> {
        let reaction = |loss: &Loss| {
            let pauses = self.pauses.iter().filter(|(client, ..)| *client == loss.client);
            let still = pauses.map(|(_, from, until)| loss.ended.min(*until).saturating_sub(loss.lost.max(*from)));
            (loss.ended - loss.lost.min(loss.ended)).saturating_sub(still.sum())
        };
        self.losses.iter().map(reaction).collect()
    }

    /// Records that a client's output has ended, and ends its open holds.
    pub(crate) fn gone(&mut self, client: u32, now: u64) {
        if !self.killed.contains(&client) && !self.ended.contains(&client) {
            self.crashed += 1;
        }
        let open: Vec<_> = self
            .open
            .keys()
            .filter(|(owner, _)| *owner == client)
            .copied()
            .collect();
        for (owner, id) in open {
            self.close(owner, id, now);
        }
        self.left.remove(&client);
    }

    pub(crate) fn has_open_output(&self) -> bool {
        !self.left.is_empty()
    }

    pub(crate) fn record_fault(&mut self, fault: &str, what: String) {
        *self.faults.entry(fault.to_owned()).or_default() += 1;
        self.latest = what;
    }

    fn close(&mut self, client: u32, id: u64, until: u64) {
        if let Some((key, mut hold)) = self.open.remove(&(client, id)) {
            hold.until = until.max(hold.granted);
            self.holds.entry(key).or_default().push(hold);
        }
    }

    pub(crate) fn record_error(&mut self, what: String) {
        self.error_count += 1;
        if self.errors.len() < KEPT {
            self.errors.push(what);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn got(id: u64) -> Line {
        Line::Started {
            id,
            key: 0,
            fence: 1,
            requested: 0,
            granted: 10,
        }
    }

    fn record_line(record: &mut Record, client: u32, line: Line) {
        record.record_line(client, Revision::Own, Some(line), "");
    }

    #[test]
    fn reaction_time_excludes_pauses() {
        let mut record = Record::default();
        let lost = Line::Lost {
            id: 1,
            until: 100,
            at: 507,
            cause: "Expired".into(),
        };
        record_line(&mut record, 0, got(1));
        record_line(&mut record, 0, lost);
        record.paused(0, 50, 500);
        record.paused(1, 500, 600);
        assert_eq!(record.reactions(), [7]);
        assert_eq!(record.holds[&0][0].until, 100);
    }

    #[test]
    fn killed_client_ends_its_holds_without_counting_as_crash() {
        let mut record = Record::default();
        for client in [0, 1] {
            record.started(client);
            record_line(&mut record, client, got(1));
        }
        record.killed(0);
        record.gone(0, 77);
        assert_eq!((record.holds[&0][0].until, record.crashed), (77, 0));
        assert!(record.has_open_output());
        record.gone(1, 78);
        assert_eq!((record.crashed, record.has_open_output()), (1, false));
    }
}
