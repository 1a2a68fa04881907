//! A server's clock, which may run at another rate and be ahead.

use std::time::Duration;

/// The true time at the start of a simulation. It is fixed, so that a seed repeats its fencing
/// tokens.
const EPOCH: i64 = 1_800_000_000_000_000;

/// Makes a server's time from the true time, which no process of the simulation knows.
#[derive(Debug, Clone, Copy, Default)]
pub struct ServerClock {
    /// How much faster it runs, in millionths.
    pub faster: i64,
    /// How far it is ahead, in microseconds.
    pub ahead: i64,
}

impl ServerClock {
    /// Microseconds since 1970, at the true time `at`.
    pub fn micros(self, at: Duration) -> i64 {
        let at = i64::try_from(at.as_micros()).unwrap_or(i64::MAX);
        EPOCH + at + at / 1_000 * self.faster / 1_000 + self.ahead
    }
}
