//! The simulation, the simulated server, and the observer.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a test that cannot go on fails"
)]

mod bursts;
mod conformance;
mod observer;
mod remote;
mod script_bugs;
mod seeds;
mod server;
mod shortcuts;
mod stalls;
