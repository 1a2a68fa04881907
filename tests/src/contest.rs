//! Processes that contend for locks while they are killed and paused, and the check of their log.
//!
//! Each process appends lines with a key, a fencing token, the time, and the time until which its
//! lease is valid. The times are from the monotonic clock, which all processes share.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write as _;
use std::path::Path;
use std::time::Duration;

use lock_runtime::{LockGuard, LockManager};
use rustix::time::{ClockId, clock_gettime};

use crate::holds::{Hold, Violations};
use crate::process::Owned;

/// The ttl of the contenders' leases.
pub const TTL: Duration = Duration::from_secs(2);

fn now() -> u128 {
    Duration::try_from(clock_gettime(ClockId::Monotonic))
        .unwrap()
        .as_micros()
}

/// Acquires locks until the process is killed.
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
            // Read the time first. A pause between the two reads then only shortens the logged lease.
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
            // Some callers are cancelled.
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
pub fn check(log: &str) -> Result<usize, String> {
    let mut locks: BTreeMap<&str, Vec<Hold>> = BTreeMap::new();
    // The index of each hold that is not released yet.
    let mut open = BTreeMap::new();
    for line in log.split_inclusive('\n').filter(|line| line.ends_with('\n')) {
        let words: Vec<_> = line.split_whitespace().collect();
        let [fence, time, until] = [1, 2, 3].map(|index| words[index].parse::<u64>().unwrap());
        let (holds, granted) = (locks.entry(words[0]).or_default(), time * 1_000);
        let index = *open.entry((words[0], fence)).or_insert_with(|| {
            holds.push(Hold {
                fence,
                requested: granted,
                granted,
                until: granted,
            });
            holds.len() - 1
        });
        // Even a hold that is released at once must have a length, or its overlaps would be missed.
        holds[index].until = (until * 1_000).max(holds[index].granted + 1);
        if time == until {
            open.remove(&(words[0], fence));
        }
    }
    let (count, mut violations) = (locks.values().map(Vec::len).sum(), Violations::default());
    for (key, holds) in locks {
        violations.check(holds, 1);
        if !violations.is_empty() {
            return Err(format!("{key}: {violations:?}"));
        }
    }
    Ok(count)
}

#[cfg(test)]
mod tests {
    use super::check;

    #[test]
    fn check_rejects_overlaps_and_decreased_or_repeated_fencing_tokens() {
        assert_eq!(check("a 1 10 50\nb 7 10 90\na 1 20 20\na 2 30 70\n"), Ok(3));
        assert!(check("a 1 10 50\na 2 30 70\n").is_err());
        assert!(check("a 1 10 50\na 2 30 30\n").is_err());
        assert!(check("a 2 10 20\na 1 30 40\n").is_err());
        assert!(check("a 1 10 10\na 1 30 40\n").is_err());
    }
}
