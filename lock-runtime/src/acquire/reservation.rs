//! Keeps a call for several locks from starving.
//!
//! Such a call waits for one lock at a time, and holds none meanwhile. If each lock is busy, another one is taken whenever its turn has
//! come. So when it finds a lock taken that it has waited for before, it goes through the locks in one order, and keeps those that it has
//! while it waits for the next.
//!
//! The holder of that one may need a kept lock in a nested call. So a reservation ends after some time. The next one begins with the lock
//! that was in the way, and lasts longer.

use std::time::Duration;

use crate::background::clock::BootInstant;
use crate::key::Keys;

/// The length of the first reservation, without the time for its requests.
const FIRST_LENGTH: Duration = Duration::from_millis(400);

/// The keys are indices into the keys of the call.
#[derive(Default)]
pub(super) struct Reservation {
    /// The keys that were taken since the last reservation. The call waits for the last one.
    waited_for: Vec<usize>,
    /// All keys. Empty before the first reservation.
    order: Vec<usize>,
    length: Duration,
    /// `Some` during a reservation.
    until: Option<BootInstant>,
    /// How often `until` was moved.
    extensions: usize,
}

impl Reservation {
    /// Records that the call must wait for the key `busy`. `latency`: that of its request.
    pub(super) fn record_refusal(&mut self, keys: &Keys, busy: usize, latency: Duration, now: BootInstant) {
        if self.waited_for.last() == Some(&busy) {
            return;
        }
        let was_passed = self.waited_for.contains(&busy);
        self.waited_for.retain(|key| *key != busy);
        self.waited_for.push(busy);
        if let Some(until) = &mut self.until {
            // Each lock takes a few requests. At most once for each, so that the reservation ends.
            if self.extensions < keys.all().len() {
                (*until, self.extensions) = (until.plus(latency * 4), self.extensions + 1);
            }
            return;
        }
        if !was_passed {
            return;
        }
        if self.order.is_empty() {
            // The same for all calls, so that their reservations do not wait for each other.
            self.order = (0..keys.all().len()).collect();
            self.order.sort_unstable_by_key(|index| keys.all()[*index].name());
        }
        self.length = (self.length * 3 / 2).max(FIRST_LENGTH + latency * 8);
        (self.until, self.extensions) = (Some(now.plus(self.length)), 0);
    }

    /// The end of the present reservation.
    pub(super) fn until(&self) -> Option<BootInstant> {
        self.until
    }

    /// The order in which the call keeps its locks. Empty: it keeps none.
    pub(super) fn order(&self) -> &[usize] {
        if self.until.is_some() { &self.order } else { &[] }
    }

    /// Returns true if the call keeps a lock that others want, too.
    pub(super) fn keeps_busy_key(&self) -> bool {
        let mut kept = self
            .order()
            .iter()
            .take_while(|key| self.waited_for.last() != Some(key));
        kept.any(|key| self.waited_for.contains(key))
    }

    /// Ends the reservation if its time is over. Returns true if it did: then the call must release what it keeps.
    pub(super) fn end_if_over(&mut self, now: BootInstant) -> bool {
        if self.until.take_if(|until| now >= *until).is_none() {
            return false;
        }
        if let Some(index) = self.order.iter().position(|key| self.waited_for.last() == Some(key)) {
            self.order[..=index].rotate_right(1);
        }
        self.waited_for.clear();
        true
    }
}
