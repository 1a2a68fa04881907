//! Injects faults into real servers and client processes: `cargo xtask chaos`.
//!
//! The clients update counters under locks. Meanwhile a nemesis kills, pauses, flushes, fills and
//! disconnects the servers, and kills and pauses the clients. The counters are on a separate
//! server, and check fencing tokens. The run fails if an update is lost, or a lock is left over.
//! On Sentinel and Cluster it also fails if a confirmed job is lost: see [`jobs`].
//!
//! [`partial`], [`payments`], [`postgres`] and [`soak`] have the subcommands.

mod client;
mod clients;

mod flags;
mod jobs;
mod nemesis;
mod overload;
mod partial;
mod payments;
mod postgres;
mod protocol;
mod record;
mod revisions;
mod run;
mod servers;
mod soak;
mod table;

use std::process::ExitCode;

use clap::Parser as _;

use crate::flags::{Flags, Task};

fn main() -> ExitCode {
    let flags = Flags::parse();
    exit_if_runtime_panics();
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

/// An assertion of the runtime may fail in a background task, whose panic reaches no caller. A
/// client that exits counts as crashed.
fn exit_if_runtime_panics() {
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |info| {
        print(info);
        if info.location().is_some_and(|at| at.file().contains("lock-runtime/src")) {
            std::process::exit(101);
        }
    }));
}
