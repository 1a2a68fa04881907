//! What only PostgreSQL has: tied transactions, its schema, its faults. The suites for every
//! backend run on it, too.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a test that cannot go on fails, and says why"
)]

mod connecting;
mod like_psql;
mod load;
mod open_ties;
mod operators;
mod outages;
mod prepared_jobs;
mod schema;
mod support;
mod tie;
mod tied_results;
mod waiters;
