//! Keeps a multi-key call from starving.
//!
//! A multi-key call normally waits for one lock at a time and holds none in the meantime. It can
//! starve if, whenever that lock becomes free, another of its locks is held. So when the same lock
//! blocks the call for the second time, the call starts a *reservation*: it acquires its locks in a
//! fixed order, and keeps them while it waits for the next one.
//!
//! A reservation expires, to break deadlocks: the holder of the awaited lock may need a reserved
//! lock in a nested call. The next reservation lasts longer and starts with the lock that blocked
//! the previous one.

use std::time::Duration;

use crate::background::clock::BootInstant;
use crate::key::Keys;

/// How long a call's first reservation lasts, not counting the extra time for the server's latency.
const FIRST_LENGTH: Duration = Duration::from_millis(400);

/// The reservation state of one multi-key call. Keys are stored as indices into the call's key
/// list.
#[derive(Default)]
pub(super) struct Reservation {
    /// The keys that have blocked the call since the last reservation. The last entry is the key
    /// that blocks it now.
    waited_for: Vec<usize>,
    /// All keys, in the order in which they are reserved. Empty before the first reservation.
    order: Vec<usize>,
    length: Duration,
    /// When the current reservation expires. `None` if there is none.
    pub(super) until: Option<BootInstant>,
    extensions: usize,
}

impl Reservation {
    /// Records that a request was refused because another caller holds the key at index `busy`.
    /// Starts a reservation if that key blocks the call again after another key did. `latency` is
    /// how long the refused request took.
    pub(super) fn record_refusal(&mut self, keys: &Keys, busy: usize, latency: Duration, now: BootInstant) {
        if self.waited_for.last() == Some(&busy) {
            return;
        }
        let was_passed = self.waited_for.contains(&busy);
        self.waited_for.retain(|key| *key != busy);
        self.waited_for.push(busy);
        if let Some(until) = &mut self.until {
            // A reservation is running, and a different key now blocks the call. Switching to that
            // key costs a few more round trips, so extend the reservation. Allow only as many
            // extensions as there are keys, so that the reservation still expires.
            if self.extensions < keys.all().len() {
                (*until, self.extensions) = (until.plus(latency * 4), self.extensions + 1);
            }
            return;
        }
        if !was_passed {
            return;
        }
        if self.order.is_empty() {
            // Sort the keys by name. If all calls lock them in the same order, two reservations
            // cannot deadlock.
            self.order = (0..keys.all().len()).collect();
            self.order.sort_unstable_by_key(|index| keys.all()[*index].name());
        }
        self.length = (self.length * 3 / 2).max(FIRST_LENGTH + latency * 8);
        (self.until, self.extensions) = (Some(now.plus(self.length)), 0);
    }

    /// The order in which the call reserves its locks. Empty outside a reservation.
    pub(super) fn order(&self) -> &[usize] {
        if self.until.is_some() { &self.order } else { &[] }
    }

    /// Returns true if the call has reserved a contended lock: one that it had to wait for earlier.
    pub(super) fn keeps_busy_key(&self) -> bool {
        let awaited = self.waited_for.last();
        let mut kept = self.order().iter().take_while(|key| awaited != Some(key));
        kept.any(|key| self.waited_for.contains(key))
    }

    /// Ends the reservation if it has expired. Returns true if so; the call must then release its
    /// reserved locks.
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
