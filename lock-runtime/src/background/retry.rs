//! Retries an operation until a deadline.

use std::time::Duration;

use crate::background::runtime::Deadline;

/// Retries `operation`, which must be idempotent. `policy` returns the delay before the next
/// attempt, or `None` to give up. No retry is scheduled at or after `deadline`.
///
/// Works on every executor, and is as cancel safe as `operation`.
pub(crate) async fn retry<T, E, F: Future<Output = Result<T, E>>>(
    deadline: &Deadline,
    mut policy: impl FnMut(&E) -> Option<Duration>,
    operation: impl Fn() -> F,
) -> Result<T, E> {
    loop {
        let delay = match operation().await {
            Ok(output) => return Ok(output),
            Err(error) => policy(&error).filter(|delay| *delay < deadline.left()).ok_or(error)?,
        };
        deadline.sleep(delay).await;
    }
}
