//! Features for your own transactions, when the locks are in the same PostgreSQL database. See
//! [`guide::transactions`](crate::guide::transactions) and
//! [`guide::postgres`](crate::guide::postgres).
//!
//! Each feature is a plain SQL statement with parameters, so it works with any version of any
//! client library.

mod tie;

pub use self::tie::Tie;
pub use crate::backend::postgres::schema::SCHEMA;
#[cfg(feature = "queue")]
pub use crate::queue::prepared_job::PreparedJob;
