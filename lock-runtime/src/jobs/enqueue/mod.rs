//! Turns a call into a job, and stores it.

mod batches;
pub(super) mod captured_call;
mod checked_job;
mod delivery;
mod due;
pub(super) mod future;
#[cfg(feature = "postgres")]
pub(super) mod prepared_job;
pub(super) mod request;
mod withdrawal;
