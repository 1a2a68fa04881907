//! What a transaction of your own can do if the locks are in the same PostgreSQL database. See [`guide::transactions`](crate::guide::transactions)
//! and [`guide::postgres`](crate::guide::postgres).
//!
//! Each is plain SQL with its values, so it works with every client, of every version.

mod tie;

pub use self::tie::Tie;
pub use crate::backend::postgres::schema::SCHEMA;
#[cfg(feature = "queue")]
pub use crate::queue::prepared_job::PreparedJob;
