//! Checks the holds of one lock for overlaps, and for fencing tokens that do not increase.
//!
//! It counts violations, so a chaos run can report them.

use std::collections::BTreeSet;
use std::ops::Range;

/// One hold. All times are nanoseconds of a clock that the processes share.
#[derive(Debug, Clone, Copy)]
pub struct Hold {
    /// Its fencing token.
    pub fence: u64,
    /// When the acquire began.
    pub requested: u64,
    /// When the holder got the lease.
    pub granted: u64,
    /// Until when the holder considered the lease valid.
    pub until: u64,
}

/// The violations that [`Violations::check`] has found.
#[derive(Debug, Default)]
pub struct Violations {
    /// The times during which the lock had too many holders.
    pub overlaps: Vec<Range<u64>>,
    /// Holds whose fencing token is not above all tokens that were granted before their request.
    pub decreased: Vec<Hold>,
    /// Holds with the fencing token of an earlier hold.
    pub repeated: Vec<Hold>,
}

impl Violations {
    /// Adds the violations among all holds of a lock that allows `permits` holders.
    pub fn check(&mut self, mut holds: Vec<Hold>, permits: usize) {
        let mut intervals: Vec<_> = holds.iter().map(|hold| hold.granted..hold.until).collect();
        self.overlaps.extend(overlaps(&mut intervals, permits));
        // The fencing tokens of concurrent holders have no order.
        if permits > 1 {
            return;
        }
        holds.sort_by_key(|hold| hold.granted);
        let mut fences = BTreeSet::new();
        self.repeated
            .extend(holds.iter().filter(|hold| !fences.insert(hold.fence)));

        let (mut granted, mut highest) = (holds.clone().into_iter().peekable(), None);
        holds.sort_by_key(|hold| hold.requested);
        for hold in holds {
            while let Some(earlier) = granted.next_if(|earlier| earlier.granted < hold.requested) {
                highest = highest.max(Some(earlier.fence));
            }
            if Some(hold.fence) <= highest {
                self.decreased.push(hold);
            }
        }
    }

    /// Whether there is no violation.
    pub fn is_empty(&self) -> bool {
        self.overlaps.is_empty() && self.decreased.is_empty() && self.repeated.is_empty()
    }
}

/// Finds each interval that starts while `permits` others are open. Returns its overlap with the
/// one that ends last.
pub fn overlaps(intervals: &mut [Range<u64>], permits: usize) -> Vec<Range<u64>> {
    intervals.sort_by_key(|interval| interval.start);
    let (mut open, mut found) = (Vec::new(), Vec::new());
    for interval in intervals.iter().filter(|interval| !interval.is_empty()) {
        open.retain(|end| *end > interval.start);
        if let Some(end) = open.iter().max().filter(|_| open.len() >= permits) {
            found.push(interval.start..interval.end.min(*end));
        }
        open.push(interval.end);
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlap_is_reported_when_holders_exceed_permits() {
        assert_eq!(overlaps(&mut [10..20, 0..10, 15..15], 1), []);
        assert_eq!(overlaps(&mut [10..100, 60..70, 80..200], 1), [60..70, 80..100]);
        assert_eq!(overlaps(&mut [0..10, 2..5, 4..5, 10..12], 2).len(), 1);
    }

    #[test]
    fn checker_counts_decreased_and_repeated_fencing_tokens() {
        // The first hold has the token 5 and is granted at 10.
        for (fence, requested, permits, expected) in [
            (6, 25, 1, (0, 0)),
            (4, 25, 1, (1, 0)),
            (5, 25, 1, (1, 1)),
            (5, 5, 1, (0, 1)),
            (4, 5, 1, (0, 0)),
            (4, 25, 2, (0, 0)),
        ] {
            let holds = [(5, 0, 10), (fence, requested, 30)].map(|(fence, requested, granted)| Hold {
                fence,
                requested,
                granted,
                until: granted + 10,
            });
            let mut found = Violations::default();
            found.check(holds.into(), permits);
            assert_eq!((found.decreased.len(), found.repeated.len()), expected, "{holds:?}");
        }
    }
}
