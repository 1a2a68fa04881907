//! The guarantees of `on_conflict = "queue"` on every backend, including under real server faults.
//!
//! Written from the outside: the tests know the public names, what the documentation says about
//! them and what an operator sees in Redis. All annotated functions of this program stand in
//! `functions`, because a worker finds every one of them, whichever test it works for; so they
//! share one type of state. (But for one: see `rolling`.)

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a test that cannot go on fails, and says why"
)]

mod admin;
mod attempts;
mod child;
mod enqueuing;
mod eviction;
mod exclusion;
mod functions;
mod inspecting;
mod job_leases;
mod killed_processes;
mod limits;
mod lost_replies;
mod namespaces;
mod order;
mod outages;
mod outcomes;
mod payload;
mod permissions;
mod requests;
mod restarts;
mod rolling_deploy;
mod stopping;
mod support;
mod tracing;
mod waking;
mod workers;
