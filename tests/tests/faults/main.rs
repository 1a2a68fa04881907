//! Real faults on real servers that the tests own.
//!
//! Numbers are the documented limits: "within 5 s" is 5 s here; "immediately" and "within
//! milliseconds" are [`support::SOON`], which leaves room for a loaded machine and is far below
//! every ttl it is compared with.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a test that cannot go on fails, and says why"
)]

mod batch;
mod cancelled;
mod connect;
mod credentials;
mod dropped;
mod fail_fast;
mod fences;
mod flapping;
mod harness;
mod helper_keys;
mod late;
mod latency;
mod lazy;
mod lead;
mod lost;
mod lost_body;
mod lost_reply;
mod not_polled;
mod once;
mod outage;
mod outage_timeout;
mod permissions;
mod reconnect;
mod refused;
mod refused_for_a_while;
mod runtimes;
mod starved;
mod support;
mod tls;
mod unavailable;
