//! [`Pacer`]: decides when a connection writes its requests.
//!
//! A write costs the client and the server more than several requests do. So while many callers
//! share a connection to a near server, their requests gather. A far server gets each at once,
//! because there a request that waits for a reply would take twice as long.

use std::time::Duration;

use super::batch::MAX_OPERATIONS;
use crate::background::clock::BootInstant;

/// A connection is quiet with up to this many operations in flight.
const QUIET_OPERATIONS: usize = 4;
/// A connection stays busy for this long after it has had more, because its callers come back.
const BUSY_FOR: Duration = Duration::from_millis(2);
/// A server counts as near from a reply that is faster than this.
const NEAR: Duration = Duration::from_micros(150);
/// It does so except after a reply that is slower than this. Most slow replies show only our own
/// load, which may never allow another fast one.
const FAR: Duration = Duration::from_millis(10);
/// The server works on one part of the operations while the client makes the next.
const PARTS: usize = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Write {
    /// The caller's thread writes, which saves a thread switch.
    Now,
    /// The driver is woken. Until it runs, other requests join the batch.
    Soon,
    /// The driver writes after the next reply, unless a caller has written by then.
    AfterReply,
}

#[derive(Default)]
pub(super) struct Pacer {
    unwritten: usize,
    /// The operations that have been written, and have no reply.
    unanswered: usize,
    /// About the most operations that were in flight lately.
    peak: usize,
    busy_until: Option<BootInstant>,
    has_been_near: bool,
    is_near: bool,
}

impl Pacer {
    pub(super) fn in_flight(&self) -> usize {
        self.unwritten + self.unanswered
    }

    pub(super) fn has_unwritten(&self) -> bool {
        self.unwritten > 0
    }

    /// Returns true while requests gather.
    pub(super) fn is_busy(&self, now: BootInstant) -> bool {
        self.is_near && Some(now) < self.busy_until
    }

    /// Counts an operation that waits for no other.
    pub(super) fn send(&mut self) -> Write {
        self.unwritten += 1;
        if self.in_flight() <= QUIET_OPERATIONS {
            Write::Now
        } else {
            Write::Soon
        }
    }

    /// Counts a posted operation.
    pub(super) fn post(&mut self, now: BootInstant) -> Write {
        let alone = self.send();
        if self.in_flight() > QUIET_OPERATIONS {
            self.busy_until = Some(now.plus(BUSY_FOR));
        }
        if !self.is_busy(now) {
            self.peak = 0;
            return alone;
        }
        self.peak = self.peak.max(self.in_flight()).min(PARTS * MAX_OPERATIONS);
        if self.unwritten >= (self.peak / PARTS).max(PARTS) {
            Write::Now
        } else if self.unanswered > 0 {
            Write::AfterReply
        } else {
            Write::Soon
        }
    }

    pub(super) fn record_write(&mut self) {
        self.unanswered += std::mem::take(&mut self.unwritten);
    }

    pub(super) fn record_reply(&mut self, operations: usize, latency: Duration) {
        self.unanswered = self.unanswered.saturating_sub(operations);
        self.peak = self.peak.saturating_sub(1);
        self.has_been_near |= latency < NEAR;
        self.is_near = self.has_been_near && latency <= FAR;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Plays `events`: `p` posts, `s` sends, `w` is a write of the driver, `.` lets 3 ms pass, and
    /// `n`, `m` and `f` answer all written operations after 0.1, 1 and 20 ms. Returns the first
    /// letter of each decision, under its event.
    fn decisions(events: &str) -> String {
        let mut pacer = Pacer::default();
        let mut now = BootInstant::from_nanos(0);
        let play = |event| {
            let mut reply = |micros| pacer.record_reply(pacer.unanswered, Duration::from_micros(micros));
            match event {
                'n' => reply(100),
                'm' => reply(1_000),
                'f' => reply(20_000),
                'w' => pacer.record_write(),
                '.' => now = now.plus(Duration::from_millis(3)),
                _ => {
                    let write = if event == 'p' { pacer.post(now) } else { pacer.send() };
                    if write == Write::Now {
                        pacer.record_write();
                    }
                    return format!("{write:?}").remove(0);
                }
            }
            ' '
        };
        events.chars().map(play).collect()
    }

    #[test]
    #[rustfmt::skip]
    fn table() {
        let table = [
            ("a lone caller writes at once",
                "pnppnppn",
                "N NN NN "),
            ("a burst to a near server gathers, in parts that grow with it",
                "nppppppppppppppp",
                " NNNNAANAANAAANA"),
            ("a burst to a server that is not known to be near waits for no reply",
                "mpppppppp",
                " NNNNSSSS"),
            ("a slow reply under load changes nothing",
                "nmppppppp",
                "  NNNNAAN"),
            ("a server that has become far is no longer near",
                "nfppppppp",
                "  NNNNSSS"),
            ("a near server stays near after a stall",
                "nfmppppppp",
                "   NNNNAAN"),
            ("only a post waits for a reply",
                "nppppps",
                " NNNNAS"),
            ("nothing waits for a reply that will not come",
                "npppppwnppp",
                " NNNNA  SSN"),
            ("a pause ends the burst",
                "npppppwn.pnp",
                " NNNNA   N N"),
        ];
        for (case, events, expected) in table {
            assert_eq!(decisions(events), expected, "{case}");
        }
    }
}
