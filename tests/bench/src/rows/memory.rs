//! Rows `memory-*`: the client's heap for each lease that is held, and for each caller that waits.

use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::bench::{Bench, Measured};
use crate::report::{Check, Row};

/// Measures both rows, in processes of their own, because counting costs time.
pub(crate) fn run(bench: &Bench) -> Result<()> {
    let (leases, waiters) = bench.size((100_000, 10_000), (10_000, 1_000));
    let lease = Row::new(
        10,
        "memory-lease",
        &format!("client heap for each of {leases} held leases"),
    )
    .check(Check::worst("on memory:// (bytes)", "memory://", "bytes").at_most(700.0))
    .check(Check::worst("on redis:// (bytes)", "redis://", "bytes").at_most(700.0));
    let waiter = Row::new(
        10,
        "memory-waiter",
        &format!("client heap for each of {waiters} waiting calls, one key"),
    )
    .note("With the task that waits, spawned on tokio, and its future.");
    for (row, what, count) in [(lease, "leases", leases), (waiter, "waiters", waiters)] {
        if bench.wants_without_rtt(
            &row.name,
            "it counts the heap of an idle client, so --rtt does not apply",
        )? {
            measure(bench, row.figures(&[("bytes", "bytes")]), what, count)?;
        }
    }
    Ok(())
}

fn measure(bench: &Bench, mut row: Row, what: &str, count: usize) -> Result<()> {
    let server = bench.server(false)?;
    let program = std::env::current_exe()?.with_file_name("lock-bench-memory");
    bench.rounds(&mut row, 1, &["memory://", "redis://"], |variant| {
        let url = match variant {
            "redis://" => server.url(),
            _ => variant.to_owned(),
        };
        let output = Command::new(&program)
            .args([what, &url, &count.to_string()])
            .output()
            .context("the program that counts")?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let bytes: f64 = String::from_utf8_lossy(&output.stdout).trim().parse()?;
        Ok(Measured::of(&[("bytes", bytes)]))
    });
    bench.finish(row)
}
