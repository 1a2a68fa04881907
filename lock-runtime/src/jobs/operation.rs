//! [`Operation`]: one operation of the application on the queue, which a shutdown either refuses
//! before it has sent anything, or waits for.

use std::time::Duration;

use tokio_util::task::task_tracker::TaskTrackerToken;

use super::client::{CALLER_TIMEOUT, JobClient, StoreRequest};
use crate::backend::BackendResult;
use crate::error::LockError;
use crate::hold::{nesting, refusals};
use crate::key::Key;
use crate::options::Caller;

/// Clone it for each request but the last.
#[derive(Clone)]
pub(super) struct Operation {
    client: JobClient,
    unfinished: TaskTrackerToken,
}

impl Operation {
    /// Fails with `ShutDown` once the grace period is over, except in a compensation. Otherwise a
    /// steady stream of operations would keep the shutdown waiting until its limit.
    pub(super) fn begin(client: JobClient, key: Option<&Key>) -> Result<Self, LockError> {
        let context = &client.context;
        // Before the check, so that a shutdown that moves on now cannot miss the operation.
        let unfinished = context.shutdown.task_token();
        if context.is_closed_to(nesting::caller(context).max(Caller::InBody)) {
            return Err(refusals::refuse(context, key.cloned()));
        }
        Ok(Self { client, unfinished })
    }

    /// Like [`JobClient::request`].
    pub(super) async fn request<T: Send + 'static>(self, request: impl StoreRequest<T>) -> Result<T, LockError> {
        let client = self.client.clone();
        let reply = self.request_within(CALLER_TIMEOUT, request).await;
        reply.map_err(|failure| client.error(None, failure))
    }

    pub(super) async fn request_within<T: Send + 'static>(
        self,
        timeout: Duration,
        request: impl StoreRequest<T>,
    ) -> BackendResult<T> {
        let Self { client, unfinished } = self;
        // The background task keeps the token, so a caller that is not polled delays no shutdown.
        let read = move |reply| {
            drop(unfinished);
            reply
        };
        client.request_with(timeout, request, read).await
    }
}
