//! Scenarios `memory-*`: the client's heap usage for each held lease, and for each waiting call.

use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::bench::{Bench, Measured};
use crate::report::Scenario;
use crate::server::Server;

/// Runs each scenario in a separate program, because the counting allocator is slow.
pub(crate) fn run(bench: &Bench) -> Result<()> {
    for (what, count) in [
        ("leases", bench.size(100_000, 10_000)),
        ("waiters", bench.size(10_000, 1_000)),
    ] {
        let description = format!("client heap for each of {count} {what}");
        let mut scenario = Scenario::new(&format!("memory-{what}"), &description).figures(&[("heap", "bytes")]);
        if !bench.wants(&scenario.name) {
            continue;
        }
        let (server, program) = (
            Server::redis(),
            std::env::current_exe()?.with_file_name("lock-bench-memory"),
        );
        bench.rounds(&mut scenario, 1, &["ours"], |_| {
            let output = Command::new(&program)
                .args([what, &server.url(), &count.to_string()])
                .output();
            let output = output.context("the program that counts")?;
            ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
            Ok(Measured::of(&[(
                "heap",
                String::from_utf8(output.stdout)?.trim().parse()?,
            )]))
        });
        bench.finish(scenario)?;
    }
    Ok(())
}
