//! The only code that names every backend.

#[cfg(feature = "queue")]
pub(crate) mod job_backends;
pub(crate) mod url;
