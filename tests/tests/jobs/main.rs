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
mod blocking;
mod callers;
mod child;
mod clocks;
mod deployment;
mod eviction;
mod exclusion;
mod faults_hung;
mod faults_killed;
mod faults_refused;
mod faults_replies;
mod faults_restart;
mod functions;
mod high_latency;
mod limits;
mod listing;
mod order;
mod outcomes;
mod payload;
mod permissions;
mod poison;
mod policy;
mod quiet;
mod rolling;
mod sharing;
mod starting;
mod stopping;
mod support;
mod tracing;
mod waking;
