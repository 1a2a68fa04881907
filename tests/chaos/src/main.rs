//! Breaks real servers under real processes, and counts what it cost: `cargo xtask chaos`.
//!
//! Several client processes, each with several tasks, update counters under locks of the real
//! runtime, while a nemesis kills, pauses, empties, fills and cuts off the servers, and kills and
//! pauses the clients. The counters are kept on a server that nobody disturbs, which checks fencing
//! tokens. At the end there is a table; an update that was lost in spite of the fencing tokens, or
//! a lock that is left over, makes the program fail.
//!
//! [`partial`], [`payments`], [`postgres`] and [`soak`] have the subcommands.

mod client;
mod clients;

mod flags;

mod nemesis;
mod partial;
mod payments;
mod postgres;
mod protocol;
mod record;

mod run;
mod servers;
mod soak;
mod table;

use std::process::ExitCode;

use clap::Parser as _;

use crate::flags::{Flags, Task};

fn main() -> ExitCode {
    let flags = Flags::parse();
    let passed = match flags.task {
        None => run::run(&flags.plan),
        Some(Task::Postgres(plan)) => postgres::run(&plan).map(|()| true),
        Some(Task::Partial(plan)) => partial::run(&plan).map(|()| true),
        Some(Task::Payments(plan)) => payments::run(&plan).map(|()| true),
        Some(Task::Soak(plan)) => soak::run::run(&plan),
        Some(Task::Scale(plan)) => soak::scale::run(&plan).map(|()| true),
        Some(Task::Client(work)) => client::run(&work).map(|()| true),
        Some(Task::PostgresClient(work)) => postgres::client(&work).map(|()| true),
        Some(Task::Worker(work)) => soak::worker::run(&work).map(|()| true),
    };
    match passed {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}
