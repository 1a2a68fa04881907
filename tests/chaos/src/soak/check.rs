//! Checks the log for jobs that were lost, repeated, reordered or run concurrently.

use std::collections::{BTreeMap, HashMap, HashSet};

use super::log::Event;

/// A job's key, and its position among the jobs of that key, counted from 1.
pub(crate) type JobId = (u32, u32);

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Findings {
    /// Runs that completed.
    pub(crate) runs: u64,
    /// Runs that a kill has interrupted, except those of poison jobs.
    pub(crate) interrupted: u64,
    /// Repeated runs of a completed job, after its worker was killed.
    pub(crate) duplicates: u64,
    /// Repeated runs of a completed job whose worker was not killed.
    pub(crate) duplicates_without_a_kill: u64,
    /// Runs that started before an earlier job of the same key had completed.
    pub(crate) order_violations: u64,
    /// Runs that started during another run for the same key.
    pub(crate) overlaps: u64,
    /// Jobs that never ran.
    pub(crate) missing: u64,
}

/// The state of one key's jobs at a point in the log.
#[derive(Default)]
struct KeyState {
    /// The job that is running, and its worker.
    open: Option<(u32, u32)>,
    /// The worker that last completed each job.
    ended: BTreeMap<u32, u32>,
    /// The latest job that has started.
    latest: u32,
}

/// `calls` has the number of jobs for each key. `poison` has the jobs that always fail or crash
/// their worker: they run several times, and need not complete.
pub(crate) fn check(events: &[Event], calls: &HashMap<u32, u32>, poison: &HashSet<JobId>) -> Findings {
    let mut findings = Findings::default();
    let mut states: HashMap<u32, KeyState> = HashMap::new();
    let mut killed: HashSet<u32> = HashSet::new();
    let mut begun_poison: HashSet<JobId> = HashSet::new();
    for event in events {
        match *event {
            Event::Killed { worker } => {
                killed.insert(worker);
                for (key, state) in &mut states {
                    if let Some((number, _)) = state.open.take_if(|(_, by)| *by == worker) {
                        findings.interrupted += u64::from(!poison.contains(&(*key, number)));
                    }
                }
            }
            Event::Started { key, number, worker } => {
                let state = states.entry(key).or_default();
                if state.open.is_some() {
                    findings.overlaps += 1;
                }
                if let Some(by) = state.ended.get(&number)
                    && !poison.contains(&(key, number))
                {
                    if killed.contains(by) {
                        findings.duplicates += 1;
                    } else {
                        findings.duplicates_without_a_kill += 1;
                    }
                }
                let earlier = (1..number).rev();
                let mut before = earlier.take_while(|earlier| *earlier >= state.latest.saturating_sub(1).max(1));
                let all_ended =
                    before.all(|earlier| state.ended.contains_key(&earlier) || begun_poison.contains(&(key, earlier)));
                if number < state.latest || number > state.latest + 1 || !all_ended {
                    findings.order_violations += 1;
                }
                state.latest = state.latest.max(number);
                if poison.contains(&(key, number)) {
                    begun_poison.insert((key, number));
                }
                // A dead worker's last message may be logged after its kill.
                if killed.contains(&worker) {
                    findings.interrupted += u64::from(!poison.contains(&(key, number)));
                } else {
                    state.open = Some((number, worker));
                }
            }
            Event::Ended { key, number, worker } => {
                let state = states.entry(key).or_default();
                if state.open == Some((number, worker)) {
                    state.open = None;
                }
                state.ended.insert(number, worker);
                findings.runs += 1;
            }
        }
    }
    for (key, stored) in calls {
        let ran = |number| {
            begun_poison.contains(&(*key, number))
                || states.get(key).is_some_and(|state| state.ended.contains_key(&number))
        };
        findings.missing += (1..=*stored).map(|number| u64::from(!ran(number))).sum::<u64>();
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks a log of one key. `s1a` and `e1a` are the start and the end of job 1 on worker `a`,
    /// and `k-a` is the kill of that worker.
    fn findings(log: &str, jobs: u32, poison: &[u32]) -> Findings {
        let event = |word: &str| {
            let [kind, number, worker] = [0, 1, 2].map(|index| word.as_bytes()[index]);
            let (key, number, worker) = (7, u32::from(number & 0xf), worker.into());
            match kind {
                b's' => Event::Started { key, number, worker },
                b'e' => Event::Ended { key, number, worker },
                _ => Event::Killed { worker },
            }
        };
        let events: Vec<_> = log.split(' ').map(event).collect();
        check(
            &events,
            &[(7, jobs)].into(),
            &poison.iter().map(|job| (7, *job)).collect(),
        )
    }

    #[test]
    fn checker_counts_each_kind_of_anomaly() {
        // The expected counts are in the order of `counts` below.
        for (log, jobs, poison, expected) in [
            ("s1a e1a s2b e2b", 2, &[][..], [0, 0, 0, 0, 0, 0]),
            ("s1a k-a s1b e1b", 1, &[], [1, 0, 0, 0, 0, 0]),
            ("k-a s1a s1b e1b", 1, &[], [1, 0, 0, 0, 0, 0]),
            ("s1a e1a k-a s1b e1b", 1, &[], [0, 1, 0, 0, 0, 0]),
            ("s1a e1a s1b e1b", 1, &[], [0, 0, 1, 0, 0, 0]),
            ("s2a e2a s1a e1a", 2, &[], [0, 0, 0, 2, 0, 0]),
            ("s1a k-a s2b e2b", 2, &[], [1, 0, 0, 1, 0, 1]),
            ("s1a e1a s2a e2a k-a s1b", 2, &[], [0, 1, 0, 1, 0, 0]),
            ("s1a s1b e1a e1b", 1, &[], [0, 0, 0, 0, 1, 0]),
            ("s1a e1a", 2, &[], [0, 0, 0, 0, 0, 1]),
            ("s1a k-a s1b k-b s2c e2c", 2, &[1], [0, 0, 0, 0, 0, 0]),
        ] {
            let found = findings(log, jobs, poison);
            let counts = [
                found.interrupted,
                found.duplicates,
                found.duplicates_without_a_kill,
                found.order_violations,
                found.overlaps,
                found.missing,
            ];
            assert_eq!(counts, expected, "{log}");
            assert_eq!(found.runs, log.matches('e').count() as u64, "{log}");
        }
    }
}
