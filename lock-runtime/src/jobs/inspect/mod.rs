//! The queue as the application sees it: lists, counts, cancels and retries jobs.

pub(super) mod job;
pub(super) mod queue;
