//! Scenarios `memory-*`: the client's heap usage per held lease, per waiter, and after a burst.

use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::bench::{Bench, Measured};
use crate::report::Scenario;

/// Runs each scenario in a separate program, because the counting allocator is slow.
pub(crate) fn run(bench: &Bench) -> Result<()> {
    let (leases, waiters) = bench.size((100_000, 10_000), (10_000, 1_000));
    let lease = Scenario::new("memory-lease", &format!("client heap for each of {leases} held leases"));
    let waiter = Scenario::new(
        "memory-waiter",
        &format!("client heap for each of {waiters} waiting calls, one key"),
    )
    .note("With the task that waits, spawned on tokio, and its future.");
    let burst = Scenario::new("memory-burst", &format!("after a burst of {leases} calls in all modes"))
        .note("The latency is the median of single calls, against that before the burst.");
    let (bytes, latency) = (("bytes", "bytes"), ("latency", "× before"));
    let scenarios = [
        (lease.figures(&[bytes]), "leases", leases),
        (waiter.figures(&[bytes]), "waiters", waiters),
        (burst.figures(&[bytes, latency]), "burst", leases),
    ];
    for (scenario, what, count) in scenarios {
        // The heap of an idle client does not depend on the round-trip time.
        if bench.wants(&scenario.name) && bench.rtt().is_none() {
            measure(bench, scenario, what, count)?;
        }
    }
    Ok(())
}

fn measure(bench: &Bench, mut scenario: Scenario, what: &str, count: usize) -> Result<()> {
    let server = bench.server();
    let program = std::env::current_exe()?.with_file_name("lock-bench-memory");
    bench.rounds(&mut scenario, 1, &["memory://", "redis://"], |variant| {
        let url = match variant {
            "redis://" => server.url(),
            _ => variant.to_owned(),
        };
        let output = Command::new(&program)
            .args([what, &url, &count.to_string()])
            .output()
            .context("the program that counts")?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let numbers = String::from_utf8(output.stdout)?;
        let figures = ["bytes", "latency"].into_iter().zip(numbers.split_whitespace());
        let figures = figures.map(|(name, number)| Ok((name, number.parse()?)));
        Ok(Measured::of(&figures.collect::<Result<Vec<_>>>()?))
    });
    bench.finish(scenario)
}
