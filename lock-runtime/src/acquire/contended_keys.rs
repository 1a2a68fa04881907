//! [`ContendedKeys`]: on which keys a call for several locks waits.

use std::time::Duration;

use crate::backend::Refusal;
use crate::background::clock::BootInstant;

/// The first period for which a waiting call reserves a free key. Eight round trips are added.
const FIRST_PERIOD: Duration = Duration::from_millis(400);

/// The keys that have refused a call.
///
/// The call's position reserves such a key even after it becomes free. That can deadlock: the
/// holder of another key may need the reserved key in a nested call. So reservations end after a
/// period. The periods grow, so that the call eventually gets all its keys.
#[derive(Default)]
pub(super) struct ContendedKeys {
    /// Indices into the call's keys.
    pub(super) keys: Vec<usize>,
    /// The call's arrival time by the clock of the first server that refused it.
    pub(super) arrival: Option<u64>,
    period: Duration,
    /// When the current period ends. `None` until one of `keys` is free.
    period_end: Option<BootInstant>,
}

impl ContendedKeys {
    pub(super) fn record(&mut self, refusal: &Refusal, latency: Duration, now: BootInstant) {
        self.arrival = self.arrival.or(refusal.arrival);
        self.keys.extend(refusal.holders.iter().map(|holder| holder.key_index));
        self.keys.sort_unstable();
        self.keys.dedup();
        if self.period_end.is_none() && self.keys.len() > refusal.holders.len() {
            self.period = (self.period * 3 / 2).max(FIRST_PERIOD + latency * 8);
            self.period_end = Some(now.plus(self.period));
        }
    }

    pub(super) fn keeps_until(&self) -> BootInstant {
        self.period_end.unwrap_or(BootInstant::NEVER)
    }

    /// Returns true if the call may keep its positions on free keys. Returns false at the end of
    /// each period, and before the first refusal, when no period would limit the reservation.
    pub(super) fn keeps_free_keys(&mut self, now: BootInstant) -> bool {
        if self.period_end.take_if(|end| now >= *end).is_some() {
            self.keys.clear();
        }
        !self.keys.is_empty()
    }
}
