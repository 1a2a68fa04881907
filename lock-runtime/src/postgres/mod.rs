//! Ties your own PostgreSQL transaction to a lease, or enqueues a job inside that transaction. The
//! locks must be in the same database as your data. See
//! [`guide::protecting_data`](crate::guide::protecting_data) and
//! [`guide::postgres`](crate::guide::postgres).
//!
//! With sqlx, use `TiedTransaction` (feature `sqlx`). Any other client runs the statements of
//! [`Tie`] and `PreparedJob`.

mod tie;
#[cfg(feature = "sqlx")]
mod tied_transaction;

pub use self::tie::Tie;
#[cfg(all(feature = "sqlx", feature = "queue"))]
pub use self::tied_transaction::IntoJob;
#[cfg(feature = "sqlx")]
pub use self::tied_transaction::TiedTransaction;
pub use crate::backend::postgres::schema::SCHEMA;
