//! A deterministic simulation of the real runtime and the real Redis client. A seed always produces
//! the same run.
//!
//! - [`server`]: a Redis server, which runs the library's Lua scripts.
//! - [`conformance`]: compares that server with a real one.
//! - [`plan`]: derives a run's parameters and faults from its seed.
//! - [`world`]: the hosts and the network (turmoil), and the faults.
//! - [`program`]: the workload of the client processes.
//! - [`observer`]: checks the invariants, with access to all state.
//! - [`run`](mod@run): runs one seed.

pub mod batch;
pub mod conformance;
pub mod observer;
pub mod plan;
pub mod program;
pub mod run;
pub mod server;
mod trace;
pub mod world;

pub use run::{Outcome, run};
