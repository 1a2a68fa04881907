//! One stall of less than half its ttl costs no lease, also after a wait.

use std::sync::Arc;
use std::time::Duration;

use lock_runtime::{LockError, LockManager, LockRequest};
use tokio::time::sleep;

use crate::remote::Remote;

const fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

#[derive(Clone, Copy, Debug)]
struct Case {
    hand_off: bool,
    rtt: Duration,
    ttl: Duration,
    mode: fn(LockRequest) -> LockRequest,
    /// Whether the lock is held at first.
    waits: bool,
    /// The time from the start of a body to the stall.
    stall_after: Duration,
}

/// Runs a call, and stalls the server during its body.
async fn run(case: Case) -> Result<(), LockError> {
    let network = Arc::new(Remote::new("s1", case.rtt));
    let builder = LockManager::builder().url("redis://s1").network(network.clone());
    let other = builder.clone().connect().await?;
    let locks = builder.hand_off(case.hand_off).connect().await?;
    let holder = other.lock(if case.waits { "job" } else { "other" });
    let holder = holder.acquire().await?;
    let release = async {
        sleep(ms(2_000)).await;
        holder.release().await
    };
    let body = async {
        sleep(case.stall_after).await;
        network.stall(case.ttl / 2 - ms(1));
        sleep(case.ttl * 2).await;
    };
    let call = (case.mode)(locks.lock("job").ttl(case.ttl).wait(ms(10_000))).run(body);
    // The stall may also delay the other manager's release.
    tokio::join!(call, release).0
}

fn cases(hand_off: bool) -> Vec<Case> {
    let modes: [fn(LockRequest) -> LockRequest; 3] = [|lock| lock, LockRequest::shared, |lock| lock.permits(2)];
    let mut cases = Vec::new();
    for (rtt, ttl) in [(1, 3_000), (80, 3_000), (40, 10_000), (80, 30_000)] {
        let (rtt, ttl) = (ms(rtt), ms(ttl));
        // These cover the grant, and the time before and during a renewal.
        for stall_after in [ms(0), rtt + ms(5), ttl / 4, ttl * 3 / 10, ttl / 3 - rtt, ttl / 3] {
            let case = |waits, mode| Case {
                hand_off,
                rtt,
                ttl,
                mode,
                waits,
                stall_after,
            };
            cases.push(case(false, modes[0]));
            cases.extend(modes.map(|mode| case(true, mode)));
        }
    }
    cases
}

#[tokio::test(start_paused = true)]
async fn lease_without_hand_off_survives_stall_at_any_time() {
    fastrand::seed(7);
    for case in cases(false) {
        run(case).await.unwrap_or_else(|error| panic!("{case:?}: {error}"));
    }
}

#[tokio::test(start_paused = true)]
async fn granted_lease_survives_stall_after_one_round_trip() {
    fastrand::seed(7);
    for case in cases(true)
        .into_iter()
        .filter(|case| case.stall_after == case.rtt + ms(5))
    {
        run(case).await.unwrap_or_else(|error| panic!("{case:?}: {error}"));
    }
}
