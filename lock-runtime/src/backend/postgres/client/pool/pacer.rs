//! [`Pacer`]: decides when a session sends a statement behind those in flight.

use std::time::Duration;

/// If a statement's latency exceeds this, the following statements are pipelined.
const FAR_AWAY: Duration = Duration::from_millis(8);
/// A server is near if one statement of the session has been faster than this. Slower ones mostly
/// show our own load, so they end that only for as long as they exceed [`FAR_AWAY`].
const NEAR: Duration = Duration::from_micros(500);
/// When pipelining, send at most this many non-full batches per network round trip.
const STATEMENTS_PER_ROUND_TRIP: u32 = 12;
/// When pipelining, send at most this many non-full batches in the time that the server needs to
/// execute one statement. Sending them faster would only make them queue up on the server.
const STATEMENTS_PER_SERVER_TIME: u32 = 4;
const MAX_PIPELINED: usize = 16;

#[derive(Default)]
pub(super) struct Pacer {
    /// The interval between pipelined statements, or `None` if pipelining is off.
    interval: Option<Duration>,
    /// See [`NEAR`].
    has_been_near: bool,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct NextBatch {
    /// True if it has a release whose caller waits until it is written.
    pub(super) is_urgent: bool,
    pub(super) is_full: bool,
}

impl Pacer {
    /// Returns how long after the last of `in_flight` statements the next may be sent, or `None` if
    /// it waits for a reply.
    pub(super) fn delay(&self, next: NextBatch, in_flight: usize) -> Option<Duration> {
        if in_flight >= MAX_PIPELINED {
            return None;
        }
        // Behind several statements, a release would only wait on a near server. In the queue,
        // later requests join its batch. With a far server, its caller would lose a round trip
        // there.
        let is_near = self.has_been_near && self.interval.is_none();
        if next.is_urgent && (!is_near || in_flight == 1) {
            return Some(Duration::ZERO);
        }
        let interval = self.interval?;
        // The second statement in flight is often the acquire that follows a release.
        if in_flight == 1 || next.is_full {
            Some(Duration::ZERO)
        } else {
            Some(interval)
        }
    }

    /// `round_trip` is that of the session's login.
    pub(super) fn record_reply(&mut self, latency: Duration, round_trip: Duration) {
        self.has_been_near |= latency < NEAR;
        self.interval = if latency > FAR_AWAY {
            let network = round_trip.min(latency);
            let server = latency.saturating_sub(network);
            Some((network / STATEMENTS_PER_ROUND_TRIP).max(server / STATEMENTS_PER_SERVER_TIME))
        } else {
            None
        };
    }

    /// Lasts until the next reply.
    pub(super) fn stop_pipelining(&mut self) {
        self.interval = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PLAIN: NextBatch = NextBatch {
        is_urgent: false,
        is_full: false,
    };
    const RELEASE: NextBatch = NextBatch {
        is_urgent: true,
        ..PLAIN
    };
    const FULL: NextBatch = NextBatch { is_full: true, ..PLAIN };

    #[test]
    fn table() {
        // The latencies so far in µs, the batch, the statements in flight, and the delay in µs.
        let table: [(&[u64], _, _, _); 11] = [
            (&[200], PLAIN, 1, None),
            (&[200], RELEASE, 1, Some(0)),
            (&[200], RELEASE, 2, None),
            (&[200, 2_000], RELEASE, 2, None),
            (&[2_000], RELEASE, 2, Some(0)),
            (&[200, 24_000], RELEASE, 2, Some(0)),
            (&[200, 24_000, 2_000], RELEASE, 2, None),
            (&[24_000], PLAIN, 1, Some(0)),
            (&[24_000], PLAIN, 2, Some(2_000)),
            (&[24_000], FULL, 2, Some(0)),
            (&[24_000], RELEASE, MAX_PIPELINED, None),
        ];
        for (latencies, next, in_flight, expected) in table {
            let mut pacer = Pacer::default();
            for latency in latencies.iter().copied().map(Duration::from_micros) {
                pacer.record_reply(latency, latency);
            }
            let delay = pacer.delay(next, in_flight);
            let case = format!("{latencies:?}, {next:?}, {in_flight}");
            assert_eq!(delay, expected.map(Duration::from_micros), "{case}");
        }
    }
}
