//! MySQL and MariaDB as a [`LockStore`](lock_runtime::store::LockStore).
//!
#![doc = include_str!("../README.md")]

mod connection;
mod error;
mod options;
mod pool;
mod schema;
mod sql;
mod store;
mod sweep;

pub use schema::SCHEMA;
pub use store::MySqlStore;
