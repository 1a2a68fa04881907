//! Checks the log for jobs that were lost, repeated, reordered, run concurrently or run despite a cancellation.

use std::collections::{BTreeMap, HashMap, HashSet};

use super::log::Event;

/// A job's key, and its position among the jobs of that key, counted from 1.
pub(crate) type CallId = (u32, u32);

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
    /// Runs and calls that started during another run or call for the same key.
    pub(crate) overlaps: u64,
    /// Jobs that neither ran nor were cancelled.
    pub(crate) missing: u64,
    /// Calls that competed with the jobs.
    pub(crate) calls: u64,
    /// Jobs that were cancelled.
    pub(crate) cancelled: u64,
    /// Runs of cancelled jobs, except those whose worker was killed before the cancellation.
    pub(crate) cancelled_runs: u64,
}

/// The state of one key's jobs at a point in the log.
#[derive(Default)]
struct KeyState {
    /// The job that is running, and its worker.
    open: Option<(u32, u32)>,
    /// The number of callers that hold the lock.
    callers: u32,
    /// The worker that last started each job.
    started: BTreeMap<u32, u32>,
    /// The worker that last completed each job.
    ended: BTreeMap<u32, u32>,
    /// The latest job that has started.
    latest: u32,
}

impl KeyState {
    fn is_held(&self) -> bool {
        self.open.is_some() || self.callers > 0
    }
}

/// `calls` has the number of jobs for each key. `poison` has the jobs that always fail or crash
/// their worker: they run several times, and need not complete.
///
/// A job with a higher number than its key has in `calls` is scheduled. Such jobs run after the others, in any order.
pub(crate) fn check(events: &[Event], calls: &HashMap<u32, u32>, poison: &HashSet<CallId>) -> Findings {
    let mut findings = Findings::default();
    let mut states: HashMap<u32, KeyState> = HashMap::new();
    let mut killed: HashSet<u32> = HashSet::new();
    let mut begun_poison: HashSet<CallId> = HashSet::new();
    // The next job may start before a cancellation is logged, so a job may be skipped from the request on.
    let mut skippable: HashSet<CallId> = HashSet::new();
    let mut cancelled: HashSet<CallId> = HashSet::new();
    let ever_cancelled = cancelled_jobs(events);
    for event in events {
        match *event {
            Event::CallStarted { key } => {
                let state = states.entry(key).or_default();
                findings.overlaps += u64::from(state.is_held());
                findings.calls += 1;
                state.callers += 1;
            }
            Event::CallEnded { key } => states.entry(key).or_default().callers -= 1,
            Event::Cancelling { key, number } => skippable.extend(ever_cancelled.get(&(key, number))),
            Event::Cancelled { key, number } => {
                findings.cancelled += u64::from(cancelled.insert((key, number)));
                // Only a kill puts a healthy job back into the queue once it has started.
                let worker = states.entry(key).or_default().started.get(&number);
                findings.cancelled_runs += u64::from(worker.is_some_and(|worker| !killed.contains(worker)));
            }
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
                findings.overlaps += u64::from(state.is_held());
                findings.cancelled_runs += u64::from(cancelled.contains(&(key, number)));
                state.started.insert(number, worker);
                if let Some(by) = state.ended.get(&number)
                    && !poison.contains(&(key, number))
                {
                    if killed.contains(by) {
                        findings.duplicates += 1;
                    } else {
                        findings.duplicates_without_a_kill += 1;
                    }
                }
                let position = number.min(calls.get(&key).unwrap_or(&0) + 1);
                let previous = (1..position).rfind(|earlier| !skippable.contains(&(key, *earlier)));
                let has_ended = |earlier| state.ended.contains_key(&earlier) || begun_poison.contains(&(key, earlier));
                if position < state.latest || !previous.is_none_or(has_ended) {
                    findings.order_violations += 1;
                }
                state.latest = state.latest.max(position);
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
        let is_finished = |number| {
            cancelled.contains(&(*key, number))
                || begun_poison.contains(&(*key, number))
                || states.get(key).is_some_and(|state| state.ended.contains_key(&number))
        };
        findings.missing += (1..=*stored).map(|number| u64::from(!is_finished(number))).sum::<u64>();
    }
    findings
}

fn cancelled_jobs(events: &[Event]) -> HashSet<CallId> {
    let job = |event: &Event| match *event {
        Event::Cancelled { key, number } => Some((key, number)),
        _ => None,
    };
    events.iter().filter_map(job).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks a log of one key. `s1a` and `e1a` are the start and the end of job 1 on worker `a`,
    /// and `k-a` is the kill of that worker. `S--` and `E--` are the start and the end of a call.
    /// `c1-` is a request to cancel job 1, and `C1-` is its success.
    fn findings(log: &str, jobs: u32, poison: &[u32]) -> Findings {
        let event = |word: &str| {
            let [kind, number, worker] = [0, 1, 2].map(|index| word.as_bytes()[index]);
            let (key, number, worker) = (7, u32::from(number & 0xf), worker.into());
            match kind {
                b's' => Event::Started { key, number, worker },
                b'e' => Event::Ended { key, number, worker },
                b'S' => Event::CallStarted { key },
                b'E' => Event::CallEnded { key },
                b'c' => Event::Cancelling { key, number },
                b'C' => Event::Cancelled { key, number },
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
    fn checker_counts_overlaps_with_calls() {
        for (log, expected) in [
            ("S-- E-- s1a e1a S-- E--", 0),
            ("s1a k-a S-- E--", 0),
            ("S-- s1a e1a E--", 1),
            ("s1a S-- E-- e1a", 1),
            ("S-- S-- E-- E--", 1),
        ] {
            assert_eq!(findings(log, 1, &[]).overlaps, expected, "{log}");
        }
    }

    #[test]
    fn checker_counts_anomalies_around_cancellations() {
        for (log, jobs, expected) in [
            ("s1a e1a c2- C2- s3a e3a", 3, [0, 0, 0]),
            ("c1- s2a e2a C1-", 2, [0, 0, 0]),
            ("s1a c1- e1a", 1, [0, 0, 0]),
            ("s1a k-a c1- C1-", 1, [0, 0, 0]),
            ("c1- C1- s1a e1a", 1, [1, 0, 0]),
            ("c1- s1a C1- k-a", 1, [1, 0, 0]),
            ("c1- s1a e1a C1-", 1, [1, 0, 0]),
            ("s2a e2a c1- C1-", 2, [0, 1, 0]),
            ("c2- C2- s3a e3a", 3, [0, 1, 1]),
            ("c1- s2a e2a", 2, [0, 1, 1]),
        ] {
            let found = findings(log, jobs, &[]);
            let counts = [found.cancelled_runs, found.order_violations, found.missing];
            assert_eq!(counts, expected, "{log}");
        }
    }

    #[test]
    fn checker_expects_delayed_jobs_last_in_any_order() {
        assert_eq!(findings("s1a e1a s5a e5a s3a e3a", 1, &[]).order_violations, 0);
        assert_eq!(findings("s3a e3a s1a e1a", 1, &[]).order_violations, 2);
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
