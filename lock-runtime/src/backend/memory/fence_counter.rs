//! Generates the fencing tokens of the in-memory backend from its clock.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::backend::Fences;
use crate::background::clock::{BootInstant, Clock};
use crate::fence::Fence;

pub(super) struct FenceCounter {
    /// The last fencing token issued for any lock.
    pub(super) last: u64,
    /// When this counter was created, as Unix microseconds and as a `BootInstant`. `unix_micros`
    /// uses the pair to convert other instants to Unix time.
    origin: (u64, BootInstant),
}

impl Default for FenceCounter {
    fn default() -> Self {
        let wall = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Self {
            last: 0,
            origin: (micros(wall), Clock::Real.now()),
        }
    }
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

impl FenceCounter {
    pub(super) fn unix_micros(&self, now: BootInstant) -> u64 {
        let (wall, moment) = self.origin;
        // `now` can be earlier than `moment` if a test has paused its clock. `since` never goes
        // below zero, so add the difference in one direction and subtract the other.
        (wall + micros(now.since(moment))).saturating_sub(micros(moment.since(now)))
    }

    /// Reserves `count` fencing tokens. The first is the time in microseconds, or the last token
    /// plus one if that is larger.
    pub(super) fn next(&mut self, now: BootInstant, count: u64) -> Fences {
        let first = self.unix_micros(now).max(self.last + 1);
        self.last = first + count - 1;
        Fences {
            first: Fence::from(first),
            count,
        }
    }
}
