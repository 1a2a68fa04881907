//! Pairs events into operations with a start and an end.

use std::collections::BTreeMap;

use super::{Event, What};

/// All operations on one lock.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct History {
    /// Sorted by their start. Failed operations are left out.
    pub operations: Vec<Operation>,
}

/// One operation of one client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Operation {
    /// The client's index.
    pub client: usize,
    /// The kind of operation.
    pub action: Action,
    /// The earliest time at which it took effect.
    pub start: u64,
    /// The latest time at which it took effect.
    pub end: u64,
    /// Whether the operation may not have happened at all.
    pub is_optional: bool,
}

/// What an operation does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// Acquires or re-enters the lock, with the fencing token if it is known.
    Acquire(Option<u64>),
    /// Releases the innermost hold.
    Release,
    /// The lease has ended without a release, together with all re-entries.
    Lose,
}

/// The end time of an operation that got no reply.
pub(super) const NEVER: u64 = u64::MAX;

impl History {
    /// Builds the history from the events of one lock. Each client's events must be in order.
    pub fn of(events: &[Event]) -> History {
        let mut clients: BTreeMap<&str, Client> = BTreeMap::new();
        for event in events {
            let number = clients.len();
            let client = clients.entry(&event.client).or_insert_with(|| Client::new(number));
            client.take(event);
        }
        let mut operations: Vec<Operation> = clients.into_values().flat_map(Client::finish).collect();
        operations.sort_by_key(|operation| (operation.start, operation.end));
        History { operations }
    }

    /// The history without re-entries, for models that have none. An acquire after an unknown
    /// outcome does not count as a re-entry.
    pub fn outermost(&self) -> History {
        let mut depths: BTreeMap<usize, usize> = BTreeMap::new();
        let is_outermost = |operation: &&Operation| {
            let depth = depths.entry(operation.client).or_default();
            match operation.action {
                _ if operation.is_optional => *depth == 0 || operation.action != Action::Acquire(None),
                Action::Acquire(_) => {
                    *depth += 1;
                    *depth == 1
                }
                Action::Release => {
                    *depth = depth.saturating_sub(1);
                    *depth == 0
                }
                Action::Lose => {
                    *depth = 0;
                    true
                }
            }
        };
        History {
            operations: self.operations.iter().filter(is_outermost).copied().collect(),
        }
    }
}

/// Converts one client's events to operations.
#[derive(Default)]
struct Client {
    number: usize,
    operations: Vec<Operation>,
    /// The operation that has no outcome yet.
    open: Option<Operation>,
    /// The re-entry depth that the client knows of.
    depth: usize,
    /// The last time at which the lease was seen valid, or else the start of the acquire. The time
    /// of the reply is not used, because the process may have been paused before recording it.
    valid: u64,
    /// The time since which the client may hold the lock without knowing it.
    unknown_since: Option<u64>,
}

impl Client {
    fn new(number: usize) -> Self {
        Self {
            number,
            ..Self::default()
        }
    }

    fn take(&mut self, event: &Event) {
        let time = event.time;
        match event.what {
            What::Acquire => {
                if self.depth == 0 {
                    self.valid = time;
                }
                self.begin(Action::Acquire(None), time);
            }
            What::Release => {
                self.valid = time;
                self.begin(Action::Release, time);
            }
            What::Acquired(fence) => {
                let mut acquire = self.complete(Action::Acquire(None), event);
                acquire.action = Action::Acquire(Some(fence));
                self.settle(time);
                self.operations.push(Operation { end: time, ..acquire });
                self.depth += 1;
            }
            What::Released => {
                let release = self.complete(Action::Release, event);
                self.operations.push(Operation { end: time, ..release });
                self.depth = self.depth.saturating_sub(1);
            }
            What::NotAcquired => drop(self.complete(Action::Acquire(None), event)),
            What::NotReleased => drop(self.complete(Action::Release, event)),
            What::AcquireUnknown => {
                let acquire = self.complete(Action::Acquire(None), event);
                self.unknown(acquire);
            }
            What::ReleaseUnknown => {
                let release = self.complete(Action::Release, event);
                self.unknown(release);
                self.depth = self.depth.saturating_sub(1);
            }
            What::Valid => self.valid = time,
            What::Lost => {
                // The loss supersedes a pending operation.
                self.open = None;
                self.operations
                    .push(self.operation(Action::Lose, self.held_until(), time));
                self.depth = 0;
            }
        }
    }

    fn operation(&self, action: Action, start: u64, end: u64) -> Operation {
        Operation {
            client: self.number,
            action,
            start,
            end,
            is_optional: false,
        }
    }

    /// The earliest time at which the lease can have ended. It is never before the client's last
    /// operation began.
    fn held_until(&self) -> u64 {
        self.operations
            .last()
            .map_or(self.valid, |last| last.start.max(self.valid))
    }

    fn begin(&mut self, action: Action, time: u64) {
        assert!(
            self.open.is_none(),
            "a client does one thing after the other: {:?}",
            self.open
        );
        self.open = Some(self.operation(action, time, NEVER));
    }

    fn complete(&mut self, action: Action, event: &Event) -> Operation {
        match self.open.take() {
            Some(open) if open.action == action => open,
            open => panic!("{event}: the outcome of {open:?}"),
        }
    }

    fn unknown(&mut self, operation: Operation) {
        self.operations.push(Operation {
            is_optional: true,
            ..operation
        });
        self.unknown_since.get_or_insert(operation.start);
    }

    /// An operation with an unknown outcome may have left the lock held. This adds an optional loss
    /// of that hold, no later than `end`.
    fn settle(&mut self, end: u64) {
        if self.depth == 0
            && let Some(start) = self.unknown_since.take()
        {
            let lose = self.operation(Action::Lose, start, end);
            self.operations.push(Operation {
                is_optional: true,
                ..lose
            });
        }
    }

    /// Ends the record, as if the client was killed.
    fn finish(mut self) -> Vec<Operation> {
        if let Some(open) = self.open.take() {
            self.unknown(open);
        }
        if self.depth > 0 {
            self.unknown_since = Some(self.held_until());
            self.depth = 0;
        }
        self.settle(NEVER);
        self.operations
    }
}
