//! Enqueues jobs: on request, when a call finds its lock held, or when earlier jobs are waiting
//! for its key.

use std::collections::HashMap;
use std::iter::repeat_n;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use tokio_util::task::TaskTracker;
use tracing::{debug, warn};

use super::batches::batches;
use super::captured_call::CapturedCall;
use super::due::Due;
use crate::backend::jobs::{DueTime, EnqueueReply, NewJob};
use crate::backend::{Applied, BackendResult};
use crate::context::ManagerContext;
use crate::context::warnings::Warning;
use crate::error::LockError;
use crate::hold::nesting;
use crate::jobs::client::JobClient;
use crate::jobs::declare::arguments::Stored;
use crate::jobs::declare::payload::Payload;
use crate::jobs::declare::registry::Function;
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

pub(crate) async fn enqueue(manager: &LockManager, call: CapturedCall, due: Option<Due>) -> Result<JobId, LockError> {
    let client = JobClient::new(manager, Some(&call.key))?;
    let job = CheckedJob::new(&client.context, call, due)?;
    let operation = Operation::begin(client.clone(), Some(&job.origin.key))?;
    let ids = enqueue_batch(&client, operation, vec![job]).await?;
    Ok(ids[0])
}

/// Checks all calls, and then sends one batch after the other.
pub(crate) async fn enqueue_all(
    manager: &LockManager,
    calls: Vec<CapturedCall>,
    due: Option<Due>,
) -> Result<Vec<JobId>, LockError> {
    let Some(key) = calls.first().map(|call| call.key.clone()) else {
        return Ok(Vec::new());
    };
    let client = JobClient::new(manager, Some(&key))?;
    let jobs = calls
        .into_iter()
        .map(|call| CheckedJob::new(&client.context, call, due));
    let jobs = jobs.collect::<Result<Vec<_>, _>>()?;
    // One operation for all batches, because `ShutDown` must mean that nothing was changed.
    let operation = Operation::begin(client.clone(), Some(&key))?;
    let mut ids = Vec::with_capacity(jobs.len());
    let batches: Vec<_> = batches(jobs, |checked| checked.job.payload.len()).collect();
    // The last batch gets the original, so that a shutdown does not wait for the caller's next
    // poll.
    for (operation, batch) in repeat_n(operation, batches.len()).zip(batches) {
        let stored = enqueue_batch(&client, operation, batch).await;
        ids.extend(stored.map_err(|error| error.after_enqueued(ids.len()))?);
    }
    Ok(ids)
}

/// Returns the IDs of a batch's jobs, once the backend has confirmed it. `batch` must not be empty.
///
/// The IDs are generated before the first request, so that a retry does not enqueue the jobs
/// twice. If this future is dropped or the request times out, a background request withdraws the
/// jobs. Those with `coalesce` stay, because other calls may already rely on them.
async fn enqueue_batch(
    client: &JobClient,
    operation: Operation,
    batch: Vec<CheckedJob>,
) -> Result<Vec<JobId>, LockError> {
    let (jobs, origins): (Vec<_>, Vec<_>) = batch.into_iter().map(|checked| (checked.job, checked.origin)).unzip();
    let mut pending = PendingBatch {
        client,
        origins: &origins,
        must_withdraw: true,
    };
    let copies = Arc::new(AtomicU32::new(0));
    let sent = Arc::clone(&copies);
    let request = operation.request_within(client.call_timeout(), move |store, timeout| {
        sent.fetch_add(1, Ordering::Relaxed);
        store.enqueue(&jobs, timeout)
    });
    let reply = request.await;
    // A request that has failed may still store the jobs, even if its retry is refused.
    pending.must_withdraw = match &reply {
        Ok(EnqueueReply::Stored { .. }) => false,
        Ok(EnqueueReply::Full(_)) => copies.load(Ordering::Relaxed) > 1,
        Err(failure) => failure.applied != Applied::No || copies.load(Ordering::Relaxed) > 1,
    };
    let first_key = || origins[0].key.clone();
    let coalesced = match reply {
        Ok(EnqueueReply::Stored { coalesced }) => coalesced,
        Ok(EnqueueReply::Full(stored)) => {
            let details = match origins.len() {
                1 => String::new(),
                jobs => format!("; it must have room for this whole batch, which has {jobs} calls"),
            };
            return Err(LockError::QueueFull {
                key: first_key(),
                stored,
                details,
            });
        }
        Err(failure) => return Err(client.error(Some(first_key()), failure)),
    };
    let id_of = |origin: &Origin| match coalesced.get(&origin.id.0) {
        Some(shared) => JobId(*shared),
        None => {
            log_stored(&client.context, origin);
            origin.id
        }
    };
    Ok(origins.iter().map(id_of).collect())
}

/// A call that can be stored.
struct CheckedJob {
    job: NewJob,
    origin: Origin,
}

/// What the caller keeps of a job while its request is on its way.
#[derive(Clone)]
struct Origin {
    id: JobId,
    key: Key,
    function: &'static Function,
}

impl CheckedJob {
    fn new(context: &ManagerContext, call: CapturedCall, due: Option<Due>) -> Result<Self, LockError> {
        let function = call.function;
        let (key, mut job) = new_job(context, call)?;
        if let Some(due) = due {
            due.check(&key, &job)?;
            job.due = due.into();
        }
        let origin = Origin {
            id: JobId(job.id),
            key,
            function,
        };
        Ok(Self { job, origin })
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

/// Withdraws the jobs if this guard is dropped before the backend has replied.
struct PendingBatch<'a> {
    client: &'a JobClient,
    origins: &'a [Origin],
    must_withdraw: bool,
}

impl Drop for PendingBatch<'_> {
    fn drop(&mut self) {
        if !self.must_withdraw {
            return;
        }
        // From the end, so that no job starts because the one before it has been withdrawn.
        let withdrawn = self.origins.iter().rev().filter(|origin| !origin.function.coalesces);
        let withdrawn: Vec<_> = withdrawn.cloned().collect();
        if withdrawn.is_empty() {
            return;
        }
        let ids: Vec<_> = withdrawn.iter().map(|origin| origin.id.0).collect();
        let context = Arc::clone(&self.client.context);
        self.client.request_in_background(
            &TaskTracker::new(),
            WITHDRAWAL_RETRY,
            move |store, timeout| {
                let replies = join_all(ids.iter().map(|id| store.withdraw(*id, timeout)));
                Box::pin(replies.map(|replies| replies.into_iter().collect::<BackendResult<()>>()))
            },
            move |reply| {
                if let Err(failure) = reply {
                    for origin in &withdrawn {
                        log_not_withdrawn(&context, origin, &failure.reason);
                    }
                }
            },
        );
    }
}

fn log_stored(context: &ManagerContext, Origin { id, key, function }: &Origin) {
    debug!(key = %shown(key, context.redact_keys), function = function.path, job_id = %id, "job enqueued");
}

fn log_not_withdrawn(context: &ManagerContext, Origin { id, key, function }: &Origin, reason: &str) {
    if let Some(suppressed) = context.warnings.admit(Warning::JobNotWithdrawn) {
        let key = shown(key, context.redact_keys);
        warn!(function = function.path, job_id = %id, %key, reason, suppressed, "could not remove a job from the queue \
            after a failed or cancelled enqueue; the job may still run");
    }
}
