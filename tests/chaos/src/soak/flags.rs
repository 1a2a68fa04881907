//! The options of `soak` and `scale`.

use std::time::Duration;

use clap::{Args, value_parser};

use crate::flags::Distance;

/// One soak.
#[derive(Args, Debug, Clone)]
pub(crate) struct Plan {
    /// How many jobs are stored
    #[arg(long, default_value_t = 100_000, value_parser = value_parser!(u32).range(1..))]
    pub(crate) calls: u32,
    /// For how many locks
    #[arg(long, default_value_t = 1_000, value_parser = value_parser!(u32).range(1..))]
    pub(crate) keys: u32,
    /// How many worker processes there are
    #[arg(long, default_value_t = 4, value_parser = value_parser!(u32).range(1..))]
    pub(crate) workers: u32,
    /// The mean time between two kills of a worker
    #[arg(long, default_value = "700ms", value_parser = humantime::parse_duration)]
    pub(crate) kill_every: Duration,
    #[command(flatten)]
    pub(crate) distance: Distance,
}

/// What a worker process is to do.
#[derive(Args, Debug, Clone)]
pub(crate) struct Work {
    #[arg(long)]
    pub(crate) locks: String,
    #[arg(long)]
    pub(crate) log: String,
    /// Its number: no two lives of a worker have the same.
    #[arg(long)]
    pub(crate) life: u32,
}

/// One comparison of a short and a long queue.
#[derive(Args, Debug, Clone)]
pub(crate) struct Scale {
    /// The length of the short queue
    #[arg(long, default_value_t = 1_000, value_parser = value_parser!(u32).range(1..))]
    pub(crate) few: u32,
    /// The length of the long queue
    #[arg(long, default_value_t = 1_000_000, value_parser = value_parser!(u32).range(1..))]
    pub(crate) many: u32,
    /// How often each step is timed, in turn on both
    #[arg(long, default_value_t = 2_000, value_parser = value_parser!(u32).range(1..))]
    pub(crate) rounds: u32,
}
