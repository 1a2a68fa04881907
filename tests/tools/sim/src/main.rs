//! Runs seeds: `lock-sim --seeds N [--start S] [--servers 1|5]`, or prints one:
//! `lock-sim --seed S --servers 1 --trace`.

use std::process::ExitCode;

use clap::Parser;
use lock_sim::batch::{Batch, Servers};
use lock_sim::run;

/// Runs the library in a deterministic simulation, and stops at the first violation
#[derive(Parser)]
struct Flags {
    /// How many seeds to run
    #[arg(long, value_name = "N", default_value_t = 100)]
    seeds: u64,
    /// The first seed
    #[arg(long, value_name = "N", default_value_t = 0)]
    start: u64,
    /// The number of servers; unless set, one for even seeds and five for odd ones
    #[arg(long, value_name = "N")]
    servers: Option<usize>,
    /// The number of parallel runs; unless set, one for each processor
    #[arg(long, value_name = "N")]
    threads: Option<usize>,
    /// Run only this seed
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    /// Print all events of that seed
    #[arg(long, requires = "seed")]
    trace: bool,
}

fn main() -> ExitCode {
    let flags = Flags::parse();
    let servers = flags.servers.map_or(Servers::Both, Servers::Always);
    let good = if let Some(seed) = flags.seed {
        one(seed, servers.of(seed), flags.trace)
    } else {
        many(&Batch {
            seeds: flags.start..flags.start.saturating_add(flags.seeds),
            servers,
            threads: flags
                .threads
                .or_else(|| std::thread::available_parallelism().ok().map(usize::from))
                .unwrap_or(1),
        })
    };
    if good { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn one(seed: u64, servers: usize, trace: bool) -> bool {
    let outcome = run(seed, servers, trace);
    println!(
        "seed {seed}, {servers} servers: {} events in {:?}, hash {:016x}\n{}",
        outcome.events, outcome.simulated, outcome.hash, outcome.tally
    );
    for violation in &outcome.violations {
        println!("VIOLATION {violation}");
    }
    outcome.violations.is_empty()
}

fn many(batch: &Batch) -> bool {
    let summary = batch.run(|progress| println!("{progress}"));
    println!("{summary}");
    summary.failed.is_empty()
}
