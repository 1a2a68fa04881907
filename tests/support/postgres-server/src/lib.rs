//! PostgreSQL servers and poolers that a test owns and may break. This is a separate crate,
//! because the library's unit tests need it too.
//!
//! `POSTGRES_BIN` names the folder with the programs of another version.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a test that cannot go on fails, and says why"
)]

mod database;
mod schema;
mod scratch;
mod server;
mod server_process;

pub use database::{SharedServer, TestDatabase};
pub use schema::{in_schema, schema_environment};
pub use scratch::scratch_folder;
pub use server::{PgBouncer, Pgpool, PostgresServer};
