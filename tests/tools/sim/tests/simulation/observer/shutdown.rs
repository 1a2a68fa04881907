//! A lock may remain only if its request arrived after the shutdown of its manager.

use std::time::Duration;

use lock_sim::observer::{Mode, Observer};
use lock_sim::plan::{Fault, Kind, Plan};
use lock_sim::run::run_plan;

use super::{guard, ms, server_with};
use crate::seeds::SCALE;

const LOCK: &[u8] = b"lock:k0";
const CLAIM: &[u8] = b"token m0";
/// The shutdown starts at `BEGAN`. A delayed acquire reaches the server at `ARRIVED`.
const BEGAN: Duration = Duration::from_secs(10);
const ARRIVED: Duration = Duration::from_millis(11_700);
/// The time of the check for leftover locks.
const END: Duration = Duration::from_secs(12);

/// Lets `record` report requests to an observer. Returns the numbers of excused leftover locks and
/// of violations.
fn leftovers(record: impl FnOnce(&mut Observer)) -> (u64, usize) {
    let mut observer = Observer::new(1, false, false);
    record(&mut observer);
    assert_eq!(observer.violations, Vec::<String>::new());
    observer.check_leftovers(&[&server_with(LOCK, CLAIM)], Duration::ZERO, END);
    (observer.tally.late, observer.violations.len())
}

const ALLOWED: (u64, usize) = (1, 0);
const VIOLATION: (u64, usize) = (0, 1);
/// The time of the shutdown's last release.
const LAST_RELEASE: Duration = Duration::from_millis(11_510);

#[test]
fn checker_allows_leftover_lock_only_if_granted_after_shutdown() {
    // The machine that shuts down, the server and time of its last release, and the time of the grant.
    for (machine, release, granted, expected) in [
        (Some(0), Some((0, LAST_RELEASE)), ARRIVED, ALLOWED),
        // The shutdown has stopped releasing too early, or has never released.
        (Some(0), Some((0, BEGAN + ms(1_499))), ARRIVED, VIOLATION),
        (Some(0), None, ARRIVED, VIOLATION),
        (Some(0), Some((0, LAST_RELEASE)), LAST_RELEASE - ms(1), VIOLATION),
        (None, Some((0, LAST_RELEASE)), ARRIVED, VIOLATION),
        (Some(1), Some((0, LAST_RELEASE)), ARRIVED, VIOLATION),
        (Some(0), Some((1, LAST_RELEASE)), ARRIVED, VIOLATION),
    ] {
        let found = leftovers(|observer| {
            if let Some(machine) = machine {
                observer.shuts_down(machine, BEGAN);
            }
            if let Some((server, at)) = release {
                observer.released(server, LOCK, CLAIM, false, at);
            }
            observer.voted(0, LOCK, CLAIM, 1..2, granted);
        });
        assert_eq!(found, expected, "{machine:?}, {release:?}, {granted:?}");
    }
}

#[tokio::test]
async fn checker_rejects_leftover_lock_of_completed_hold() {
    let guard = guard().await;
    let lease = guard.lease().clone();
    let found = leftovers(|observer| {
        let fence = lease.fence().get();
        observer.voted(0, LOCK, CLAIM, fence..fence + 1, BEGAN - ms(5));
        let hold = observer.granted(0, &lease, Mode::Exclusive, BEGAN - ms(9), BEGAN - ms(1));
        observer.ended(hold, || BEGAN);
        observer.shuts_down(0, BEGAN);
        observer.released(0, LOCK, CLAIM, true, LAST_RELEASE);
        observer.voted(0, LOCK, CLAIM, fence..fence + 1, ARRIVED);
    });
    assert_eq!(found, VIOLATION);
}

/// A run with links that are so slow towards the end that requests arrive after all processes have
/// ended.
fn plan_with_slow_links(seed: u64) -> Plan {
    let mut plan = Plan::new(seed, 1);
    plan.beyond = false;
    plan.rates = vec![0];
    plan.chaos = ms(600);
    plan.ttls = vec![Duration::from_secs(4)];
    plan.faults = (0..plan.machines)
        .map(|machine| Fault {
            at: ms(300),
            until: ms(600),
            kind: Kind::Slow(machine, 0, Duration::from_secs(8)),
        })
        .collect();
    plan
}

#[test]
fn shutdown_releases_locks_of_delayed_requests() {
    let (mut unavailable, mut given_up) = (0, 0);
    for seed in 0..12 * SCALE {
        let outcome = run_plan(&plan_with_slow_links(seed), false);
        assert_eq!(outcome.violations, Vec::<String>::new(), "seed {seed}");
        unavailable += outcome.tally.unavailable;
        given_up += outcome.tally.abandoned;
    }
    // The test proves nothing unless some acquires timed out or were cancelled.
    assert!(
        unavailable > 4 * SCALE && given_up > 4 * SCALE,
        "{unavailable} {given_up}"
    );
}
