//! Jobs by the hundred thousand, worker processes that are killed, and a judge of what happened:
//! `cargo xtask chaos soak`. And what a step of the queue costs with a million jobs:
//! `cargo xtask chaos scale`.

pub(crate) mod flags;
mod functions;
mod judge;
mod log;
pub(crate) mod run;
pub(crate) mod scale;

pub(crate) mod worker;
mod workers;
