//! [`Held`]: a held lock in a namespace, and how it is shown.

use std::time::Duration;

use lock_runtime::Holder;
use lock_runtime::admin::{self, RESERVED_PREFIX};
use serde_json::{Value, json};

use crate::hold_status::{Status, is_standby};
use crate::output::{age, duration, printable, timestamp};

pub(crate) const TITLES: [&str; 7] = [
    "NAMESPACE",
    "KEY",
    "HELD FOR",
    "OWNER",
    "FUNCTION",
    "REMAINING",
    "WAITERS",
];

#[derive(Debug, Clone)]
pub(crate) struct Held {
    pub(crate) namespace: String,
    pub(crate) holder: Holder,
}

impl Held {
    pub(crate) fn new(namespace: &str, holder: Holder) -> Self {
        Self {
            namespace: namespace.to_owned(),
            holder,
        }
    }

    /// Guesses whether this entry is a lock or unrelated data. `is_named` is true if the operator
    /// chose the namespace.
    ///
    /// An entry with an acquisition time (`since`) is always a lock. An entry without one is
    /// assumed to be another client library's lock, unless:
    ///
    /// - the namespace is empty (it matches every key) and the operator did not choose it, or
    /// - the key contains `distributed-lock:`, the prefix of this library's internal data.
    pub(crate) fn is_lock(&self, is_named: bool) -> bool {
        let is_any_text = self.namespace.is_empty() && !is_named;
        let may_be_text = is_any_text || self.holder.key().as_str().contains(RESERVED_PREFIX);
        !may_be_text || self.holder.since().is_some()
    }

    /// Returns how long the lock has been held. `None` if another client library holds it.
    pub(crate) fn duration(&self) -> Option<Duration> {
        self.holder.since().map(age)
    }

    pub(crate) fn json(&self) -> Value {
        let holder = &self.holder;
        let waiting = holder.waiting_processes().iter().map(|process| {
            json!({
                "owner": process.owner(),
                "function": process.function(),
                "calls": process.calls(),
                "standby": is_standby(holder, process),
            })
        });
        let open_tie = admin::open_tie(holder).map(|tie| {
            json!({
                "pid": tie.pid,
                "owner": tie.owner(),
                "function": tie.function(),
                "overdue_seconds": tie.overdue.as_secs(),
            })
        });
        json!({
            "namespace": self.namespace,
            "key": holder.key().as_str(),
            "owner": holder.owner(),
            "function": holder.function(),
            "since": holder.since().map(timestamp),
            "held_seconds": self.duration().map(|held| held.as_secs()),
            "remaining_seconds": remaining(holder).map(|remaining| remaining.as_secs()),
            "status": Status::of(holder).name(),
            "hold_at_least_seconds": holder.hold_at_least().map(|time| time.as_secs()),
            "open_tie": open_tie,
            "shared_by": holder.shared_by(),
            "waiters": holder.waiters(),
            "waiting": waiting.collect::<Vec<_>>(),
        })
    }

    pub(crate) fn row(&self) -> [String; 7] {
        let holder = &self.holder;
        let status = match Status::of(holder) {
            Status::Held => "",
            Status::Leader => " (leader)",
            Status::LeaderNotRenewing => " (leader, not renewing)",
            Status::HoldAtLeast => " (hold_at_least)",
            Status::OpenTie => " (open tie)",
        };
        let remaining = match remaining(holder) {
            None => "forever".to_owned(),
            Some(time) if time.as_secs() == 0 && admin::open_tie(holder).is_some() => "until commit".to_owned(),
            Some(time) => duration(time),
        };
        [
            printable(&self.namespace),
            printable(holder.key().as_str()),
            self.duration().map_or_else(|| "?".to_owned(), duration),
            owner_and_others(holder),
            printable(holder.function()) + status,
            remaining,
            holder.waiters().to_string(),
        ]
    }
}

fn remaining(holder: &Holder) -> Option<Duration> {
    Some(holder.remaining()).filter(|remaining| *remaining < Duration::MAX)
}

/// Formats the oldest holder's label and the number of other holders.
pub(crate) fn owner_and_others(holder: &Holder) -> String {
    let owner = match holder.owner() {
        "" => "(another client)".to_owned(),
        owner => printable(owner),
    };
    match holder.shared_by() {
        0 | 1 => owner,
        count => format!("{owner} +{}", count - 1),
    }
}
