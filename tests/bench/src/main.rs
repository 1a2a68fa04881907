//! Measures this library beside hand-written locks and other libraries. See BENCHMARKS.md.
//!
//! The driver starts the servers. For each variant in each round, it then runs this same program
//! as a worker process.

mod bench;
mod calls;
mod clients;
mod clock;
mod flags;
mod protocol;
mod report;
mod scenarios;
mod server;
mod work;
mod worker;

use clap::Parser;

use crate::bench::Bench;
use crate::flags::Command;

fn main() -> anyhow::Result<()> {
    match Command::parse() {
        Command::Run(options) => scenarios::run(&Bench::new(options)),
        Command::OwnKeys(options) => scenarios::own_keys(&Bench::new(options)),
        Command::Postgres(options) => scenarios::postgres::run(&Bench::new(options)),
        Command::Work => work::main(),
    }
}
