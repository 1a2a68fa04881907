//! Locks on Redis and PostgreSQL, side by side: this library, the raw client, and other libraries.
//!
//! The driver (`run`) starts servers and one process of its own program (`work`) for each variant
//! in each round, one after the other; `table` prints the results. BENCHMARKS.md says what each row
//! is.

mod bench;
mod calls;
mod clients;
mod clock;
mod flags;
mod job;
mod peers;
mod report;
mod rows;
mod server;
mod source;
mod tables;
mod work;
mod worker;

use std::process::ExitCode;

use clap::Parser;

use crate::bench::Bench;
use crate::flags::Command;

fn main() -> ExitCode {
    let result = match Command::parse() {
        Command::Run(options) => rows::run(&Bench::new(options)),
        Command::OwnKeys(options) => rows::own_keys(&Bench::new(options)),
        Command::Postgres(options) => rows::postgres::run(&Bench::new(options)),
        Command::Work => work::main(),
        Command::Table { folder, servers } => tables::print(&folder, &servers),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error:#}");
            ExitCode::FAILURE
        }
    }
}
