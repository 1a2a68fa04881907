//! Ties your own PostgreSQL transaction to a lease, or enqueues a job inside that transaction. The
//! locks must be in the same database as your data. See
//! [`guide::transactions`](crate::guide::transactions) and
//! [`guide::postgres`](crate::guide::postgres).
//!
//! You tie or enqueue with a plain SQL statement, so any version of any client library works.

mod tie;

pub use self::tie::Tie;
pub use crate::backend::postgres::schema::SCHEMA;
#[cfg(feature = "queue")]
pub use crate::queue::prepared_job::PreparedJob;
