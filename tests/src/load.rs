//! Open-loop load: calls arrive at a fixed rate, whether or not earlier ones have ended.
//!
//! Callers in a closed loop slow down when the lock does, so they never build up a backlog.

use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, sleep_until};

/// A call that has ended.
#[derive(Debug)]
pub struct Completed<T> {
    /// What it returned.
    pub output: T,
    /// The time from the call's scheduled start to its end. This avoids coordinated omission.
    pub latency: Duration,
}

/// Starts `call(0)` to `call(count - 1)` at `per_second` calls a second, and returns them in that
/// order when all have ended.
///
/// The calls run concurrently in the caller's task, so they may borrow. The clock is tokio's, which
/// a test may pause.
pub async fn at_rate<F: Future>(per_second: u32, count: u32, call: impl Fn(u32) -> F) -> Vec<Completed<F::Output>> {
    assert!(per_second > 0, "the rate must be at least 1 call a second");
    let (start, call) = (Instant::now(), &call);
    join_all((0..count).map(|number| async move {
        let arrival = start + Duration::from_secs(number.into()) / per_second;
        sleep_until(arrival).await;
        let output = call(number).await;
        Completed {
            output,
            latency: arrival.elapsed(),
        }
    }))
    .await
}
