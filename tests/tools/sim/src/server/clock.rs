//! A server's clock, with drift and an offset.

use std::time::Duration;

/// The true time at the start of a simulation. It is fixed, so that a seed repeats its fencing
/// tokens.
const EPOCH: i64 = 1_800_000_000_000_000;

/// Converts the simulation's true time to a server's local time.
#[derive(Debug, Clone, Copy, Default)]
pub struct ServerClock {
    /// How much faster the clock runs, in parts per million.
    pub faster: i64,
    /// How far the clock is ahead, in microseconds.
    pub ahead: i64,
}

impl ServerClock {
    /// Microseconds since 1970, at the true time `at`.
    pub fn micros(self, at: Duration) -> i64 {
        let at = i64::try_from(at.as_micros()).unwrap_or(i64::MAX);
        EPOCH + at + at / 1_000 * self.faster / 1_000 + self.ahead
    }
}
