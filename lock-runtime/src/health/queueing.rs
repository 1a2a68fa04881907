//! [`Queueing`]: tells both backends when their requests should gather.
//!
//! A write costs the client and the server more than several requests do. But a request that waits
//! for others loses up to a round trip. So requests gather only while they would queue anyway, that
//! is, while replies take much longer than the fastest one.

use std::time::Duration;

/// A connection is quiet with up to this many requests. Each would gather only a few others.
pub(crate) const QUIET_REQUESTS: usize = 4;
/// A reply has queued if it takes this many times as long as the fastest.
const QUEUED: u32 = 2;
/// If a lone request takes this many times as long, the way to the server has changed.
const REROUTED: u32 = 10;

/// The latencies of one connection.
#[derive(Default)]
pub(crate) struct Queueing {
    fastest: Option<Duration>,
    latest: Duration,
}

/// Whether a request had its connection to itself.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Company {
    Alone,
    WithOthers,
}

impl Company {
    pub(crate) fn of(requests_in_flight: usize) -> Self {
        if requests_in_flight == 1 {
            Self::Alone
        } else {
            Self::WithOthers
        }
    }
}

impl Queueing {
    pub(crate) fn record_reply(&mut self, latency: Duration, company: Company) {
        self.latest = latency;
        self.fastest = match self.fastest {
            Some(fastest) if company == Company::WithOthers || latency <= fastest * REROUTED => {
                Some(fastest.min(latency))
            }
            _ => Some(latency),
        };
    }

    /// Returns the latency without a queue, or zero before the first reply.
    pub(crate) fn round_trip(&self) -> Duration {
        self.fastest.unwrap_or_default()
    }

    /// `requests` are those without a reply, whether they have been sent or not.
    pub(crate) fn is_queueing(&self, requests: usize) -> bool {
        requests > QUIET_REQUESTS && self.latest > self.round_trip() * QUEUED
    }
}

#[cfg(test)]
mod tests {
    use super::Company::{Alone, WithOthers};
    use super::*;

    #[test]
    fn table() {
        // The latencies so far in µs, and whether requests queue.
        let table: [(&[_], _); 8] = [
            (&[], false),
            (&[(250, Alone), (400, WithOthers)], false),
            (&[(250, Alone), (600, WithOthers)], true),
            (&[(250, Alone), (600, WithOthers), (300, WithOthers)], false),
            (&[(20_000, Alone), (24_000, WithOthers)], false),
            (&[(250, Alone), (20_000, WithOthers)], true),
            (&[(250, Alone), (20_000, Alone), (24_000, WithOthers)], false),
            (
                &[(250, Alone), (20_000, Alone), (300, WithOthers), (900, WithOthers)],
                true,
            ),
        ];
        for (replies, expected) in table {
            let mut queueing = Queueing::default();
            for (micros, company) in replies {
                queueing.record_reply(Duration::from_micros(*micros), *company);
            }
            assert!(!queueing.is_queueing(QUIET_REQUESTS));
            assert_eq!(
                queueing.is_queueing(QUIET_REQUESTS + 1),
                expected,
                "{:?}",
                replies.last().map(|it| it.0)
            );
        }
    }
}
