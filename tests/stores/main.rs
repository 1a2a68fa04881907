//! `LockStore`: the manager on a store that misbehaves, the conformance suite, and the guide's store
//! for SQLite.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a test that cannot go on fails"
)]

mod conformance;
mod faults;
mod features;
mod sqlite;
mod test_store;
mod values;
mod waiting;
