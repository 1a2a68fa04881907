//! Measures this library beside hand-written locks and other libraries. See BENCHMARKS.md.

mod bench;
mod calls;
mod delay;
mod flags;
mod report;
mod scenarios;
mod server;
mod worker;

use clap::Parser;

use crate::bench::Bench;
use crate::flags::Command;

fn main() -> anyhow::Result<()> {
    match Command::parse() {
        Command::Redis(options) => scenarios::redis(&Bench::new(options)),
        Command::Postgres(options) => scenarios::postgres(&Bench::new(options)),
    }
}
