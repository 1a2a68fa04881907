//! All holds of a run, compared with each other: did two of one key overlap, did fencing tokens
//! grow?

use std::collections::BTreeMap;
use std::time::Duration;

use crate::client::{EXPORT, PERMITS};

/// One hold of one key, by one clock for all processes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Hold {
    pub(crate) key: usize,
    pub(crate) fence: u64,
    /// When it was asked for.
    pub(crate) asked: u64,
    /// When its body began.
    pub(crate) granted: u64,
    /// Until when its lease was claimed to be valid.
    pub(crate) until: u64,
}

/// What comes out of it.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Verdict {
    /// Holds that began while an earlier one of the same key was claimed to be valid.
    pub(crate) overlaps: u64,
    /// The longest time that two of them had in common.
    pub(crate) longest: Duration,
    /// Holds whose fencing token is not larger than that of one that was granted before they were
    /// asked for.
    pub(crate) backwards: u64,
    /// Holds that have the fencing token of an earlier hold of the same key.
    pub(crate) repeated: u64,
}

/// Compares all holds, key by key.
pub(crate) fn judge(holds: &[Hold]) -> Verdict {
    let mut keys: BTreeMap<usize, Vec<Hold>> = BTreeMap::new();
    for hold in holds {
        keys.entry(hold.key).or_default().push(*hold);
    }
    let mut verdict = Verdict::default();
    for (key, holds) in &mut keys {
        holds.sort_by_key(|hold| hold.granted);
        let is_shared = u64::try_from(*key) == Ok(EXPORT);
        let limit = if is_shared {
            usize::try_from(PERMITS).unwrap_or(usize::MAX)
        } else {
            1
        };
        overlaps(holds, limit, &mut verdict);
        // Fencing tokens of holders side by side say nothing about each other.
        if !is_shared {
            verdict.backwards += backwards(holds);
            verdict.repeated += repeated(holds);
        }
    }
    verdict
}

/// Of one key, by the moment of their grant. At most `limit` may have it at the same time.
fn overlaps(holds: &[Hold], limit: usize, verdict: &mut Verdict) {
    let mut held: Vec<u64> = Vec::new();
    for hold in holds {
        held.retain(|until| *until > hold.granted);
        if held.len() >= limit {
            let common = held
                .iter()
                .max()
                .map_or(0, |until| until.min(&hold.until) - hold.granted);
            verdict.overlaps += u64::from(common > 0);
            verdict.longest = verdict.longest.max(Duration::from_nanos(common));
        }
        held.push(hold.until);
    }
}

/// Of one key, by the moment of their grant.
fn backwards(by_grant: &[Hold]) -> u64 {
    let mut by_question = by_grant.to_vec();
    by_question.sort_by_key(|hold| hold.asked);
    let mut granted = by_grant.iter().peekable();
    let (mut largest, mut count) = (None::<&Hold>, 0);
    for hold in &by_question {
        while let Some(earlier) = granted.next_if(|earlier| earlier.granted < hold.asked) {
            largest = largest
                .filter(|largest| largest.fence > earlier.fence)
                .or(Some(earlier));
        }
        if let Some(earlier) = largest.filter(|earlier| hold.fence <= earlier.fence) {
            eprintln!("a fence went back: {hold:?} after {earlier:?}");
            count += 1;
        }
    }
    count
}

/// Of one key.
fn repeated(holds: &[Hold]) -> u64 {
    let (mut by_fence, mut count) = (BTreeMap::new(), 0);
    for hold in holds {
        if let Some(earlier) = by_fence.insert(hold.fence, hold) {
            eprintln!("a fence was given twice: {hold:?} after {earlier:?}");
            count += 1;
        }
    }
    count
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hold(fence: u64, asked: u64, granted: u64, until: u64) -> Hold {
        Hold {
            key: 0,
            fence,
            asked,
            granted,
            until,
        }
    }

    #[test]
    fn holds_one_after_the_other_are_well() {
        let other_key = Hold {
            key: 1,
            ..hold(1, 10, 20, 90)
        };
        let holds = [hold(5, 10, 20, 30), hold(6, 5, 30, 40), other_key];
        assert_eq!(judge(&holds), Verdict::default());
    }

    #[test]
    fn what_overlaps_is_counted_with_the_time_in_common() {
        let holds = [hold(1, 0, 10, 100), hold(2, 50, 60, 70), hold(3, 60, 80, 200)];
        let verdict = judge(&holds);
        assert_eq!((verdict.overlaps, verdict.longest), (2, Duration::from_nanos(20)));
    }

    #[test]
    fn of_a_lock_with_permits_only_one_holder_too_many_is_an_overlap() {
        let mut holds: Vec<_> = (0..u64::from(PERMITS))
            .map(|id| hold(9 - id, 0, 10 + id, 100))
            .collect();
        for hold in &mut holds {
            hold.key = usize::try_from(EXPORT).unwrap_or_default();
        }
        assert_eq!(judge(&holds), Verdict::default());
        holds.push(Hold {
            granted: 50,
            ..holds[0]
        });
        assert_eq!(judge(&holds).overlaps, 1);
    }

    #[test]
    fn a_fence_that_does_not_grow_is_seen() {
        assert_eq!(judge(&[hold(5, 0, 10, 20), hold(5, 30, 40, 50)]).backwards, 1);
        assert_eq!(judge(&[hold(5, 0, 10, 20), hold(4, 30, 40, 50)]).backwards, 1);
    }

    #[test]
    fn of_two_that_were_asked_for_at_once_the_same_fence_is_seen() {
        assert_eq!(judge(&[hold(5, 0, 10, 20), hold(5, 5, 30, 40)]).repeated, 1);
    }

    #[test]
    fn of_two_that_were_asked_for_at_once_either_may_be_larger() {
        assert_eq!(judge(&[hold(5, 0, 10, 20), hold(4, 5, 30, 40)]).backwards, 0);
    }
}
