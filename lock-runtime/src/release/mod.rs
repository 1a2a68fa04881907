//! How a lock ends.
//!
//! The last [`handle`] of a lease ends it ([`lease`]): it hands the lock off to the next waiter of
//! this process, or releases it on the server, with the body's result if there is one. A call that
//! gives up has no lease, and releases only its [`claim`]. Each release has an entry in the
//! [outbox](crate::backend::outbox), which retries it, and tells later calls of it.

pub(crate) mod claim;
pub(crate) mod handle;
pub(crate) mod lease;
#[cfg(feature = "once")]
mod refused_result;
mod releasing;
#[cfg(feature = "once")]
mod store_result;
#[cfg(feature = "once")]
mod with_result;
