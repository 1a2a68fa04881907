//! Decides whether a denied request means a missing permission or a server that is still starting.
//!
//! A server that has just started denies all requests until it has loaded the RBAC Roles (seen on
//! kube-apiserver 1.34.3). An administrator is never denied, so test this with a service account.

use std::collections::HashMap;
use std::time::{Duration, Instant};

/// A denied request counts as temporary for this long after either of these events:
///
/// - the last outage of the server
/// - the first denial of a verb that was allowed before
const GRACE: Duration = Duration::from_secs(15);

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Verb {
    Get,
    /// Also covers creating a Lease, because this crate creates Leases with PUT.
    Update,
    Watch,
    List,
    Delete,
}

#[derive(Default)]
pub(crate) struct Access {
    /// When the server began to deny each verb, or `None` while the verb works. A verb that has
    /// never worked has no entry.
    denied_since: HashMap<Verb, Option<Instant>>,
    last_outage: Option<Instant>,
}

impl Access {
    pub(crate) fn record_allowed(&mut self, verb: Verb) {
        self.denied_since.insert(verb, None);
    }

    /// Records that the server denied `verb`. Returns true if the denial may be temporary (see
    /// [`GRACE`]).
    pub(crate) fn record_denied(&mut self, verb: Verb) -> bool {
        let since = self
            .denied_since
            .get_mut(&verb)
            .map(|since| *since.get_or_insert_with(Instant::now));
        since.max(self.last_outage).is_some_and(|time| time.elapsed() < GRACE)
    }

    pub(crate) fn record_outage(&mut self) {
        self.last_outage = Some(Instant::now());
    }

    pub(crate) fn is_allowed(&self, verb: Verb) -> bool {
        self.denied_since.get(&verb) == Some(&None)
    }

    pub(crate) fn had_outage_since(&self, time: Instant) -> bool {
        self.last_outage >= Some(time)
    }
}
