//! Overloads one lock with calls that give up, and checks that it still serves some of them.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// The time between two calls of a process. A body must take longer than a third of it.
const GAP: Duration = Duration::from_millis(40);
const PATIENCE: Duration = Duration::from_secs(1);
/// After the faults, this many bodies must end. Only the pause between two has a limit, because
/// the rate depends on the machine.
const BODIES: u64 = 50;
const MAX_PAUSE: Duration = Duration::from_secs(20);

/// Begins calls at a fixed rate until `is_over`, and drops each one that takes too long.
pub(crate) async fn arrive<F>(is_over: impl Fn() -> bool, mut call: impl FnMut() -> F)
where
    F: Future<Output = ()> + Send + 'static,
{
    let mut calls = JoinSet::new();
    while !is_over() {
        calls.spawn(timeout(PATIENCE, call()));
        sleep(GAP).await;
        while calls.try_join_next().is_some() {}
    }
    calls.shutdown().await;
}

/// Fails unless the number of completed bodies keeps growing. Call this after the last fault.
pub(crate) fn check_progress(served: impl Fn() -> Result<u64>) -> Result<()> {
    let (before, began) = (served()?, Instant::now());
    let (mut bodies, mut last_end) = (0, began);
    while bodies < BODIES {
        std::thread::sleep(Duration::from_millis(100));
        let now = served()? - before;
        if now > bodies {
            (bodies, last_end) = (now, Instant::now());
        }
        ensure!(
            last_end.elapsed() < MAX_PAUSE,
            "the overloaded lock has completed {bodies} bodies, and then none for {MAX_PAUSE:?}"
        );
    }
    println!(
        "the overloaded lock has completed {bodies} bodies in {:.1?}",
        began.elapsed()
    );
    Ok(())
}
