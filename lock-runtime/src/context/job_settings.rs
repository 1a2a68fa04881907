//! A manager's settings for the job queue.

use std::collections::HashMap;
use std::sync::Arc;

use tracing::Span;

#[derive(Clone)]
pub(crate) struct JobSettings {
    pub(crate) max_payload_bytes: usize,
    /// The maximum number of jobs in the queue, not counting dead letters.
    pub(crate) max_jobs: u64,
    pub(crate) propagation: Option<Arc<dyn TracePropagation>>,
}

impl Default for JobSettings {
    fn default() -> Self {
        Self {
            max_payload_bytes: 1024 * 1024,
            max_jobs: 10_000_000,
            propagation: None,
        }
    }
}

/// Propagates the distributed trace context from the caller that enqueues a job to the worker that
/// runs it.
///
/// `tracing` spans cannot be sent to another process, so implement this trait with a system that
/// can do so. [`guide::jobs`](crate::guide::jobs#traces) has the code for OpenTelemetry.
///
/// ```
/// use std::collections::HashMap;
///
/// use lock_runtime::jobs::TracePropagation;
///
/// struct RequestId;
///
/// impl TracePropagation for RequestId {
///     fn inject(&self, carrier: &mut HashMap<String, String>) {
///         carrier.insert("request-id".to_owned(), "7f3a".to_owned());
///     }
///
///     fn extract(&self, carrier: &HashMap<String, String>, span: &tracing::Span) {
///         if let Some(id) = carrier.get("request-id") {
///             span.in_scope(|| tracing::info!(id, "the job was enqueued by this request"));
///         }
///     }
/// }
///
/// # async fn connect() -> Result<(), lock_runtime::LockError> {
/// let locks = lock_runtime::LockManager::builder()
///     .url("memory://")
///     .trace_propagation(RequestId)
///     .connect()
///     .await?;
/// # Ok(())
/// # }
/// ```
pub trait TracePropagation: Send + Sync + 'static {
    /// Writes the current trace context into `carrier`, which is stored with the job. Called in the
    /// caller's span when a job is enqueued.
    fn inject(&self, carrier: &mut HashMap<String, String>);

    /// Connects `span`, the span of one run of a job, to the context in `carrier`. Called before
    /// each run, unless `carrier` is empty.
    fn extract(&self, carrier: &HashMap<String, String>, span: &Span);
}
