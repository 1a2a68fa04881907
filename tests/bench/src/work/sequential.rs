//! Locks that nobody contends for: one task, and many tasks with a key each.

use std::time::{Duration, Instant};

use anyhow::Result;

use super::{on_tasks, ready};
use crate::clients::Client;
use crate::clock::{micros, now};
use crate::protocol::Outcome;
use crate::report::Failures;

/// The number of keys that `sequential` rotates through.
const KEYS: u32 = 100;

pub(super) async fn sequential(client: &impl Client, warm: u32, cycles: u32) -> Result<Outcome> {
    let mut failures = Failures::default();
    for cycle in 0..warm {
        failures.record(client.cycle(cycle % KEYS).await);
    }
    let started = ready().await?;
    let mut samples = Vec::with_capacity(cycles as usize);
    for cycle in 0..cycles {
        let before = now();
        if failures.record(client.cycle(cycle % KEYS).await).is_some() {
            samples.push(micros(before, now()));
        }
    }
    Ok(Outcome {
        failures,
        ..started.over(samples)
    })
}

pub(super) async fn concurrent<C: Client>(client: C, tasks: u32, time: Duration) -> Result<Outcome> {
    let warm = on_tasks(tasks, |task| {
        let client = client.clone();
        async move { Ok(client.cycle(task).await) }
    })
    .await?;
    let started = ready().await?;
    let end = Instant::now() + time;
    let all = on_tasks(tasks, |task| {
        let client = client.clone();
        async move { Ok(repeat_until(end, || client.cycle(task)).await) }
    })
    .await?;
    let (samples, mut failures) = Failures::merge(all);
    for result in warm {
        failures.record(result);
    }
    Ok(Outcome {
        failures,
        ..started.over(samples)
    })
}

/// Repeats a call until `end`. Returns the microseconds of each call that succeeded.
pub(crate) async fn repeat_until<F: Future<Output = Result<()>>>(
    end: Instant,
    call: impl Fn() -> F,
) -> (Vec<f64>, Failures) {
    let (mut samples, mut failures) = (Vec::new(), Failures::default());
    while Instant::now() < end {
        let before = now();
        if failures.record(call().await).is_some() {
            samples.push(micros(before, now()));
        }
    }
    (samples, failures)
}
