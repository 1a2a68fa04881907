//! Converts the instants of the in-memory backend to Unix time.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::background::clock::{BootInstant, Clock};

/// One moment, as Unix time and as a `BootInstant`.
pub(super) struct Origin {
    wall: Duration,
    moment: BootInstant,
}

impl Default for Origin {
    fn default() -> Self {
        Self::now(Clock::Real)
    }
}

impl Origin {
    pub(super) fn now(clock: Clock) -> Self {
        Self {
            wall: SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default(),
            moment: clock.now(),
        }
    }

    /// Converts `now` to Unix time. `unit` selects the unit, for example [`Duration::as_millis`].
    pub(super) fn unix_time(&self, now: BootInstant, unit: fn(&Duration) -> u128) -> u64 {
        // With a paused test clock, `now` can be earlier than `moment`. `since` saturates at zero,
        // so handle both directions.
        let time = (unit(&self.wall) + unit(&now.since(self.moment))).saturating_sub(unit(&self.moment.since(now)));
        u64::try_from(time).unwrap_or(u64::MAX)
    }
}
