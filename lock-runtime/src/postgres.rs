//! What a transaction of your own can do if the locks are in the same PostgreSQL database. See [`guide::transactions`](crate::guide::transactions)
//! and [`guide::postgres`](crate::guide::postgres).
//!
//! Each is plain SQL with its values, so it works with every client, of every version.

pub use crate::backend::postgres::schema::SCHEMA;
pub use crate::lease::tie::Tie;
pub use crate::queue::prepared_job::PreparedJob;
