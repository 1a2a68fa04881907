//! `cargo xtask …`: the only entry point for development tasks.

mod baseline;
mod bench;
mod binary_size;
mod build_cost;
mod changes;
mod ci;
mod compatibility;
mod dependencies;
mod etcd;
mod fault_runs;
mod flags;
mod install_lines;
mod integrations;
mod kubernetes;
mod lint;
mod lua;
mod mysql;
mod packages;
mod readme;
mod release;
mod safeguards;
mod servers;
mod shell;
mod test;
mod ui;

use std::process::ExitCode;

use clap::Parser as _;

use crate::flags::Task;
use crate::shell::Shell;

fn main() -> ExitCode {
    match run(Task::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // In one line and by hand: anyhow's own way adds a backtrace where RUST_BACKTRACE is
            // set.
            eprintln!("\ncargo xtask: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(task: Task) -> anyhow::Result<()> {
    let shell = Shell::new()?;
    match task {
        Task::Test { server: None } => test::run(&shell),
        Task::Test { server: Some(name) } => test::run_on(&shell, &name),
        Task::Kubernetes(flags) => kubernetes::run(&shell, &flags),
        Task::Etcd(flags) => etcd::run(&shell, &flags),
        Task::Mysql(flags) => mysql::run(&shell, &flags),
        Task::Ui { bless } => ui::run(&shell, bless),
        Task::Screenshot => test::screenshot(&shell),
        Task::Sim(flags) => fault_runs::simulation(&shell, &flags.arguments),
        Task::Chaos(flags) => fault_runs::chaos(&shell, &flags.arguments),
        Task::Payments { count } => fault_runs::payments(&shell, count),
        Task::Bench(flags) => bench::run(&shell, &flags),
        Task::Safeguards { only } => safeguards::run(&shell, only.as_deref()),
        Task::Ci(flags) => ci::run(&shell, &flags),
    }
}
