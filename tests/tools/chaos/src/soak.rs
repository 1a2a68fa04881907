//! `cargo xtask chaos soak` runs many jobs in workers that are killed, and checks the result.
//! `cargo xtask chaos scale` measures queue operations with a million jobs.

mod callers;
mod check;
pub(crate) mod flags;
mod functions;
mod lists;
mod log;
pub(crate) mod run;
pub(crate) mod scale;
mod scheduled;

pub(crate) mod worker;
mod workers;
