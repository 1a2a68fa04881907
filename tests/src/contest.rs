//! Processes that contend for locks while they are killed and paused, and the check of their log.
//!
//! Each process appends lines with a key, a fencing token, the time, and the time until which its
//! lease is valid. The times are from the monotonic clock, which all processes share.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::Write as _;
use std::path::Path;
use std::time::Duration;

use lock_runtime::{LockGuard, LockManager};
use rustix::time::{ClockId, clock_gettime};

use crate::process::Owned;

/// The ttl of the contenders' leases.
pub const TTL: Duration = Duration::from_secs(2);

fn now() -> u128 {
    Duration::try_from(clock_gettime(ClockId::Monotonic))
        .unwrap()
        .as_micros()
}

/// Acquires locks until the process is killed.
///
/// # Panics
/// If the log cannot be written.
pub async fn contend(locks: LockManager, log: &Path) {
    let log = File::options().append(true).open(log).unwrap();
    let hold = async |guard: LockGuard| {
        // Most holds are short, and some need renewals.
        let end = now()
            + if fastrand::u8(..40) == 0 {
                2_500_000
            } else {
                fastrand::u128(..50_000)
            };
        loop {
            // Read the time first, so that a pause in between makes the interval shorter.
            let (time, remaining) = (now(), guard.lease().remaining());
            if remaining.is_zero() {
                return;
            }
            let until = if time >= end {
                time
            } else {
                time + remaining.as_micros()
            };
            let line = format!("{} {} {time} {until}\n", guard.lease().key(), guard.fence());
            (&log).write_all(line.as_bytes()).unwrap();
            if time >= end {
                return;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let caller = async |key: &str, idle_millis: u64| {
        loop {
            // Some callers hang up.
            let patience = if fastrand::u8(..10) == 0 {
                fastrand::u64(..30)
            } else {
                60_000
            };
            let acquire = locks.lock(key).ttl(TTL).wait(TTL * 3).acquire();
            if let Ok(Ok(guard)) = tokio::time::timeout(Duration::from_millis(patience), acquire).await {
                hold(guard).await;
            }
            tokio::time::sleep(Duration::from_millis(fastrand::u64(..idle_millis))).await;
        }
    };
    tokio::join!(caller("hot", 20), caller("cold", 40_000));
}

/// Kills one of `processes` and starts another, or pauses one for up to four ttls.
pub fn disturb(processes: &mut [Owned], start: impl Fn(usize) -> Owned) {
    let victim = fastrand::usize(..processes.len());
    if fastrand::bool() {
        processes[victim] = start(victim);
    } else {
        processes[victim].pause();
        std::thread::sleep(TTL.mul_f64(4.0 * fastrand::f64()));
        processes[victim].resume();
    }
}

/// Returns the number of leases in the log.
///
/// # Errors
/// If two leases of a key were valid at the same time, or a later one had a smaller fencing token.
///
/// # Panics
/// If a line has the wrong shape.
pub fn check(log: &str) -> Result<usize, String> {
    // The start and the end of each lease, in the order of the fencing tokens.
    let mut leases: BTreeMap<(&str, u128), (u128, u128)> = BTreeMap::new();
    let mut released = BTreeSet::new();
    for line in log.split_inclusive('\n').filter(|line| line.ends_with('\n')) {
        let (key, numbers) = line.split_once(' ').unwrap();
        let numbers: Vec<u128> = numbers
            .split_whitespace()
            .map(|number| number.parse().unwrap())
            .collect();
        let lease = leases.entry((key, numbers[0])).or_insert((numbers[1], u128::MAX));
        if released.contains(&(key, numbers[0])) {
            return Err(format!("a fencing token was used after its release: {line}"));
        }
        if numbers[1] == numbers[2] {
            released.insert((key, numbers[0]));
        }
        lease.1 = numbers[2];
    }
    for (earlier, later) in leases.iter().zip(leases.iter().skip(1)) {
        if earlier.0.0 == later.0.0 && later.1.0 < earlier.1.1 {
            return Err(format!("{later:?} began before {earlier:?} had ended"));
        }
    }
    Ok(leases.len())
}

#[cfg(test)]
mod tests {
    use super::check;

    #[test]
    fn the_check_finds_an_overlap_and_a_fencing_token_that_goes_back_or_repeats() {
        assert_eq!(check("a 1 10 50\nb 7 10 90\na 1 20 20\na 2 30 70\n"), Ok(3));
        assert!(check("a 1 10 50\na 2 30 70\n").is_err());
        assert!(check("a 2 10 20\na 1 30 40\n").is_err());
        assert!(check("a 1 10 10\na 1 30 40\n").is_err());
    }
}
