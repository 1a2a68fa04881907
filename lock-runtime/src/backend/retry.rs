//! Retries a request until the server replies.

use std::future::Future;
use std::time::Duration;

use super::{BackendErrorKind, BackendResult};
use crate::background::backoff::JitteredBackoff;
use crate::background::runtime::Deadline;

/// The shortest and the longest delay before a retry.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(10), Duration::from_millis(500));

/// Retries `operation` after each transient error, until `deadline`. The operation must be idempotent.
///
/// Works on every executor, and is as cancel safe as `operation`.
pub(crate) async fn retry<T, F>(deadline: &Deadline, operation: impl Fn() -> F) -> BackendResult<T>
where
    F: Future<Output = BackendResult<T>>,
{
    let mut backoff = JitteredBackoff::new(BACKOFF.0, BACKOFF.1);
    loop {
        match operation().await {
            Err(failure) if failure.kind == BackendErrorKind::Transient => {
                let delay = backoff.next();
                if delay >= deadline.left() {
                    return Err(failure);
                }
                deadline.sleep(delay).await;
            }
            reply => return reply,
        }
    }
}
