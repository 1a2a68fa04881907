//! Enqueues a job: on request, when a call finds its lock held, or when earlier jobs are waiting
//! for its key.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use tokio_util::task::TaskTracker;
use tracing::{debug, warn};

use super::captured_call::CapturedCall;
use super::due::Due;
use crate::backend::Applied;
use crate::backend::jobs::{DueTime, EnqueueReply, NewJob};
use crate::context::ManagerContext;
use crate::context::warnings::Warning;
use crate::error::LockError;
use crate::hold::nesting;
use crate::jobs::client::JobClient;
use crate::jobs::declare::arguments::Stored;
use crate::jobs::declare::payload::Payload;
use crate::jobs::id::JobId;
use crate::jobs::operation::Operation;
use crate::key::Key;
use crate::manager::{LockManager, Precondition};
use crate::telemetry::redaction::shown;

/// How long to keep retrying the request that withdraws a job. A job is withdrawn if its caller was
/// cancelled or timed out before it received the ID.
const WITHDRAWAL_RETRY: Duration = Duration::from_secs(600);

/// Returns a check that fails with a conflict if the lock `key` has unfinished jobs. The call must
/// then be enqueued behind them.
pub(crate) fn no_unfinished_jobs(manager: &LockManager, mut key: Key) -> Result<Precondition, LockError> {
    manager.0.context.add_namespace(&mut key)?;
    let client = JobClient::new(manager, Some(&key))?;
    let group = Arc::<str>::from(key.as_str());
    Ok(Box::pin(async move {
        let reply = client.request_for_call(move |store, timeout| {
            let group = Arc::clone(&group);
            Box::pin(async move { store.has_unfinished(&group, timeout).await })
        });
        match reply.await {
            Ok(false) => Ok(()),
            Ok(true) => Err(LockError::conflict(key)),
            // A shutdown does not wait for this check, which changes nothing.
            Err(_) if client.context.is_closed_to(nesting::caller(&client.context)) => {
                Err(LockError::ShutDown { key: Some(key) })
            }
            Err(failure) => Err(client.error(Some(key), failure)),
        }
    }))
}

pub(crate) async fn after_conflict(call: Result<CapturedCall, LockError>) -> Result<JobId, LockError> {
    let call = call?;
    match call.manager.clone().or_else(LockManager::current) {
        Some(manager) => enqueue(&manager, call, None).await,
        None => Err(LockError::NoManager { key: Some(call.key) }),
    }
}

/// Enqueues a job, and returns its ID once the backend has confirmed it.
///
/// The ID is generated before the first request, so that a retry does not enqueue the job
/// twice. If this future is dropped or the request times out, a background request withdraws the
/// job. With `coalesce` it stays, because other calls may already rely on it.
pub(crate) async fn enqueue(manager: &LockManager, call: CapturedCall, due: Option<Due>) -> Result<JobId, LockError> {
    let client = JobClient::new(manager, Some(&call.key))?;
    let function = call.function;
    let (key, mut job) = new_job(&client.context, call)?;
    if let Some(due) = due {
        due.check(&key, &job)?;
        job.due = due.into();
    }
    let operation = Operation::begin(client.clone(), Some(&key))?;
    let job_id = JobId(job.id);
    let mut pending = PendingEnqueue {
        client: &client,
        job_id,
        key: key.clone(),
        function: function.path,
        must_withdraw: job.digest.is_none(),
    };
    let copies = Arc::new(AtomicU32::new(0));
    let sent = Arc::clone(&copies);
    let request = operation.request_within(client.call_timeout(), move |store, timeout| {
        sent.fetch_add(1, Ordering::Relaxed);
        store.enqueue(&job, timeout)
    });
    let reply = request.await;
    // A request that has failed may still store the job, even if its retry is refused.
    pending.must_withdraw &= match &reply {
        Ok(EnqueueReply::Stored | EnqueueReply::Coalesced(_)) => false,
        Ok(EnqueueReply::Full(_)) => copies.load(Ordering::Relaxed) > 1,
        Err(failure) => failure.applied != Applied::No || copies.load(Ordering::Relaxed) > 1,
    };
    match reply {
        Ok(EnqueueReply::Stored) => {
            log_stored(&key, manager.0.context.redact_keys, function.path, job_id);
            Ok(job_id)
        }
        Ok(EnqueueReply::Coalesced(id)) => Ok(JobId(id)),
        Ok(EnqueueReply::Full(stored)) => Err(LockError::QueueFull { key, stored }),
        Err(failure) => Err(client.error(Some(key), failure)),
    }
}

pub(crate) fn new_job(context: &ManagerContext, call: CapturedCall) -> Result<(Key, NewJob), LockError> {
    let settings = &context.queue;
    let key = call.key;
    let function = call.function;
    let arguments = call.arguments.0.map_err(|unstorable| LockError::Unstorable {
        key: key.clone(),
        argument: unstorable.name,
        source: unstorable.error.into(),
    })?;
    let mut trace = HashMap::new();
    if let Some(propagation) = &settings.propagation {
        propagation.inject(&mut trace);
    }
    let payload = Payload {
        function: function.path.to_owned(),
        arguments: Stored(arguments),
        trace,
    };
    let digest = function.coalesces.then(|| payload.digest());
    let payload = payload.encode();
    if payload.len() > settings.max_payload_bytes {
        return Err(LockError::JobTooLarge {
            key,
            bytes: payload.len(),
            limit: settings.max_payload_bytes,
        });
    }
    let job = NewJob {
        id: JobId::random().0,
        group: key.as_str().to_owned(),
        payload,
        // Use at least 1 ms. Backends round to whole milliseconds, and a delay of zero would stay
        // zero when it is doubled for each retry.
        delay: call.retry_delay.max(Duration::from_millis(1)),
        digest,
        max_attempts: function.attempts,
        limit: settings.max_jobs,
        due: DueTime::default(),
    };
    Ok((key, job))
}

/// Withdraws the job if this guard is dropped before the backend has replied.
struct PendingEnqueue<'a> {
    client: &'a JobClient,
    job_id: JobId,
    key: Key,
    function: &'static str,
    must_withdraw: bool,
}

impl Drop for PendingEnqueue<'_> {
    fn drop(&mut self) {
        if !self.must_withdraw {
            return;
        }
        let JobId(id) = self.job_id;
        let context = Arc::clone(&self.client.context);
        let key = self.key.clone();
        let function = self.function;
        self.client.request_in_background(
            &TaskTracker::new(),
            WITHDRAWAL_RETRY,
            move |store, timeout| store.withdraw(id, timeout),
            move |withdrawn| {
                if let Err(failure) = withdrawn {
                    log_not_withdrawn(&context, &key, function, JobId(id), &failure.reason);
                }
            },
        );
    }
}

fn log_stored(key: &Key, redact: bool, function: &str, job_id: JobId) {
    debug!(key = %shown(key, redact), function, %job_id, "job enqueued");
}

fn log_not_withdrawn(context: &ManagerContext, key: &Key, function: &str, job_id: JobId, reason: &str) {
    if let Some(suppressed) = context.warnings.admit(Warning::JobNotWithdrawn) {
        let key = shown(key, context.redact_keys);
        warn!(function, %job_id, %key, reason, suppressed, "could not remove a job from the queue after a failed or \
            cancelled enqueue; the job may still run");
    }
}
