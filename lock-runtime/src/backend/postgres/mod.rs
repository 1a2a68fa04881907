//! The backend for `postgres://`. Each operation is a request to a function in `sql/`.

pub(crate) mod client;
#[cfg(feature = "queue")]
pub(crate) mod jobs;
pub(crate) mod locks;
pub(crate) mod schema;
