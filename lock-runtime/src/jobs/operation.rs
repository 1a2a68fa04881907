//! [`Operation`]: one operation of the application on the queue, which a shutdown either refuses
//! before it has sent anything, or waits for.

use futures_util::FutureExt;
use tokio::sync::oneshot;
use tokio::task::unconstrained;
use tokio_util::task::task_tracker::TaskTrackerToken;

use super::client::{CALLER_TIMEOUT, JobClient, StoreRequest};
use crate::backend::{REPLY_TIMEOUT, task_stopped};
use crate::context::shutdown::ShutdownPhase;
use crate::error::LockError;
use crate::hold::{nesting, refusals};
use crate::key::Key;
use crate::options::Caller;

/// Clone it for each request but the last.
#[derive(Clone)]
pub(super) struct Operation {
    pub(super) client: JobClient,
    /// The phase of a shutdown from which its caller is refused.
    refused_from: ShutdownPhase,
    unfinished: TaskTrackerToken,
    /// Makes the grace period wait.
    _grace: Option<TaskTrackerToken>,
}

impl Operation {
    /// Fails with `ShutDown` once the grace period is over, except in a compensation. Otherwise a
    /// steady stream of operations would keep the shutdown waiting until its limit.
    pub(super) fn begin(client: JobClient, key: Option<&Key>) -> Result<Self, LockError> {
        let context = &client.context;
        // Before the check, so that a shutdown that moves on now cannot miss the operation.
        let unfinished = context.shutdown.task_token();
        let refused_from = ShutdownPhase::refusing(nesting::caller(context).max(Caller::InBody));
        if context.shutdown.has_reached(refused_from) {
            return Err(refusals::refuse(context, key.cloned()));
        }
        Ok(Self {
            client,
            refused_from,
            unfinished,
            _grace: None,
        })
    }

    /// Makes the grace period wait for an operation that may take long, if it has begun before
    /// that period. A steady stream of later ones would never let it end.
    pub(super) fn within_grace(self) -> Self {
        let shutdown = &self.client.context.shutdown;
        let grace = shutdown.job_token();
        if shutdown.has_reached(ShutdownPhase::Grace) {
            return self;
        }
        Self {
            _grace: Some(grace),
            ..self
        }
    }

    /// Returns true if a shutdown forbids a further request.
    pub(super) fn is_too_late(&self) -> bool {
        self.client.context.shutdown.has_reached(self.refused_from)
    }

    /// Returns once [`is_too_late`](Self::is_too_late). Cancel safe.
    pub(super) async fn too_late(&self) {
        self.client.context.shutdown.reached(self.refused_from).await;
    }

    /// Like [`JobClient::request`].
    pub(super) async fn request<T: Send + 'static>(self, request: impl StoreRequest<T>) -> Result<T, LockError> {
        let Self { client, unfinished, .. } = self;
        let retrying = client.retry_request(CALLER_TIMEOUT, REPLY_TIMEOUT, request);
        // The background task keeps the token, so a caller that is not polled delays no shutdown.
        let reply = client.in_background(retrying.inspect(|_| drop(unfinished))).await;
        reply.map_err(|failure| client.error(None, failure))
    }

    /// Like [`JobClient::download`], once a reply of `bytes` has its turn.
    pub(super) async fn download<T: Send + 'static>(
        self,
        bytes: usize,
        request: impl StoreRequest<T>,
    ) -> Result<T, LockError> {
        let client = self.client.clone();
        let (mut caller, reply) = oneshot::channel();
        client.background.spawn(async move {
            // All branches are cancel safe.
            let turn = tokio::select! {
                biased;
                () = caller.closed() => return,
                turn = self.client.turn_to_download(bytes) => turn,
                () = self.too_late() => return drop(caller.send(None)),
            };
            let reply = async { self.client.download(turn?, request).await };
            drop(caller.send(Some(reply.await)));
            drop(self);
        });
        // See `JobClient::in_background` for the budget.
        let reply = unconstrained(reply).await.unwrap_or_else(|_| Some(Err(task_stopped())));
        let reply = reply.ok_or_else(|| refusals::refuse(&client.context, None))?;
        reply.map_err(|failure| client.error(None, failure))
    }
}
