//! The job store in PostgreSQL. `sql/jobs.sql` has its functions.

use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};
use uuid::Uuid;

use super::Database;
use super::json::{array, duration, millis, optional, text};
use crate::backend::BackendFuture;
use crate::backend::job_store::{
    Cancellation, DeadJobAction, EnqueueReply, FindReply, JobCounts, JobRecord, JobResult, JobState, JobStore,
    LeaseJobsRequest, LeasedJob, LeasedJobs, LookAhead, MAX_RETRY_DELAY, MAX_STALLS, MAX_WORKER_DEATHS, NewJob,
    QueueCounts, SettleReply, UNSUPPORTED_ERROR, UnsupportedJob, UpcomingJob,
};

/// A reply ends with the payload that exceeds this size.
const MAX_REPLY_BYTES: u32 = 4 * 1024 * 1024;
/// Larger than every offset, and small enough for the server to add a limit.
const MAX_OFFSET: u64 = 1 << 62;

const STATES: [(JobState, &str); 5] = [
    (JobState::Due, "due"),
    (JobState::Delayed, "delayed"),
    (JobState::Running, "running"),
    (JobState::Unsupported, "unsupported"),
    (JobState::Dead, "dead"),
];

type Reply<T> = BackendFuture<'static, T>;

/// The jobs of one namespace.
pub(super) struct PostgresJobStore {
    database: Arc<Database>,
    namespace: String,
    channel: String,
}

impl PostgresJobStore {
    pub(super) fn new(database: Arc<Database>, namespace: &str) -> Self {
        Self {
            database,
            namespace: namespace.to_owned(),
            channel: format!("jobs {namespace}"),
        }
    }

    fn query<T: 'static>(&self, mut request: Value, timeout: Duration, read: fn(&Value) -> Option<T>) -> Reply<T> {
        request["namespace"] = self.namespace.as_str().into();
        Box::pin(self.database.reports.request(request, timeout, read))
    }

    /// The server runs requests with the same name one after the other.
    fn change<T: 'static>(&self, mut request: Value, timeout: Duration, read: fn(&Value) -> Option<T>) -> Reply<T> {
        self.database.sweep_if_due();
        request["names"] = json!([self.channel]);
        request["namespace"] = self.namespace.as_str().into();
        Box::pin(self.database.jobs.request(request, timeout, read))
    }
}

/// The request that stores a job. The function `store_call` takes it, too.
pub(crate) fn enqueue_request(namespace: &str, job: &NewJob) -> Value {
    json!({
        "do": "enqueue", "namespace": namespace, "id": job.id.to_string(), "key": job.group, "payload": job.payload,
        "delay_ms": millis(job.delay), "attempts": job.max_attempts, "limit": job.limit,
    })
}

impl JobStore for PostgresJobStore {
    fn channel(&self) -> &str {
        &self.channel
    }

    fn end_channel(&self, id: Uuid) -> String {
        format!("job {id}")
    }

    fn enqueue<'a>(&'a self, job: &'a NewJob, timeout: Duration) -> Reply<EnqueueReply> {
        self.change(enqueue_request(&self.namespace, job), timeout, |reply| {
            Some(optional(reply, Value::as_u64)?.map_or(EnqueueReply::Stored, EnqueueReply::Full))
        })
    }

    fn has_unfinished<'a>(&'a self, group: &'a str, timeout: Duration) -> Reply<bool> {
        let request = json!({"do": "has_unfinished", "namespace": self.namespace, "key": group});
        // Each direct call asks this, so it must not wait behind workers or lists.
        Box::pin(self.database.locks.request(request, timeout, Value::as_bool))
    }

    fn lease<'a>(&'a self, request: &'a LeaseJobsRequest, timeout: Duration) -> Reply<LeasedJobs> {
        let (soonest, latest) = match request.upcoming {
            LookAhead::Nothing => (0, 0),
            LookAhead::Soonest(most) => (most, 0),
            LookAhead::Latest(most) => (0, most),
        };
        let texts = |ids: &[Uuid]| ids.iter().map(Uuid::to_string).collect::<Value>();
        let request = json!({
            "do": "lease", "tokens": texts(&request.tokens), "lease_ms": millis(request.lease),
            "worker": request.worker, "worker_id": request.worker_id.to_string(), "soonest": soonest, "latest": latest,
            "supported": texts(&request.supported), "last_checked": request.last_checked,
            "check_limit": request.check_limit, "max_unsupported_ms": millis(request.max_unsupported_time),
            "unsupported_error": UNSUPPORTED_ERROR, "min_attempts": MAX_WORKER_DEATHS, "max_stalls": MAX_STALLS,
            "max_delay_ms": millis(MAX_RETRY_DELAY), "max_bytes": MAX_REPLY_BYTES,
        });
        self.change(request, timeout, read_leased)
    }

    fn extend<'a>(&'a self, leases: &'a [(Uuid, Uuid)], lease: Duration, timeout: Duration) -> Reply<Vec<bool>> {
        let tokens: Value = leases.iter().map(|(_, token)| token.to_string()).collect();
        let request = json!({"do": "extend", "tokens": tokens, "lease_ms": millis(lease)});
        self.change(request, timeout, |reply| array(reply, Value::as_bool))
    }

    fn start(&self, _id: Uuid, token: Uuid, lease: Duration, timeout: Duration) -> Reply<bool> {
        let request = json!({"do": "extend", "tokens": [token.to_string()], "lease_ms": millis(lease), "starts": true});
        self.change(request, timeout, |reply| reply[0].as_bool())
    }

    fn settle<'a>(
        &'a self,
        id: Uuid,
        token: Uuid,
        result: &'a JobResult,
        notify: bool,
        timeout: Duration,
    ) -> Reply<SettleReply> {
        let mut request = match result {
            JobResult::Done => json!({"result": "done"}),
            JobResult::HandedBack => json!({"result": "handed back"}),
            JobResult::Dead { cause, error } => json!({"result": "dead", "cause": cause, "error": error}),
            JobResult::Unsupported { cause, error } => json!({"result": "unsupported", "cause": cause, "error": error}),
            JobResult::Postponed { delay, for_lock, error } => json!({
                "result": "postponed", "error": error, "delay_ms": millis(*delay), "waits_for_lock": for_lock,
            }),
            JobResult::Retry {
                delay,
                for_lock,
                cause,
                error,
            } => json!({
                "result": "retry", "cause": cause, "error": error, "delay_ms": millis(*delay), "waits_for_lock": for_lock,
            }),
        };
        request["do"] = "settle".into();
        request["id"] = id.to_string().into();
        request["token"] = token.to_string().into();
        request["notify"] = notify.into();
        self.change(request, timeout, |reply| match reply.as_str()? {
            "settled" => Some(SettleReply::Settled),
            "exhausted" => Some(SettleReply::Exhausted),
            "not leased" => Some(SettleReply::NotLeased),
            _ => None,
        })
    }

    fn make_due(&self, id: Uuid, timeout: Duration) -> Reply<()> {
        self.change(json!({"do": "make_due", "id": id.to_string()}), timeout, Value::as_null)
    }

    #[cfg(feature = "cli-core")]
    fn announce(&self, change: String, timeout: Duration) -> Reply<()> {
        self.query(json!({"do": "announce", "change": change}), timeout, Value::as_null)
    }

    fn count(&self, timeout: Duration) -> Reply<JobCounts> {
        self.query(json!({"do": "count"}), timeout, |reply| {
            let counts = QueueCounts {
                due: reply["due"].as_u64()?,
                delayed: reply["delayed"].as_u64()?,
                running: reply["running"].as_u64()?,
                unsupported: reply["unsupported"].as_u64()?,
                dead: reply["dead"].as_u64()?,
                oldest_due: duration(&reply["oldest_due_ms"]),
            };
            Some(JobCounts {
                counts,
                now: reply["now_us"].as_u64()? / 1_000,
            })
        })
    }

    fn list(&self, state: JobState, offset: u64, limit: u32, timeout: Duration) -> Reply<Vec<JobRecord>> {
        let state = STATES.iter().find(|(known, _)| *known == state).map(|(_, name)| name);
        let request = json!({
            "do": "list_jobs", "state": state, "offset": offset.min(MAX_OFFSET), "limit": limit,
            "max_bytes": MAX_REPLY_BYTES,
        });
        self.query(request, timeout, |reply| array(reply, read_record))
    }

    fn find(&self, id: Uuid, timeout: Duration) -> Reply<FindReply> {
        self.query(json!({"do": "find", "id": id.to_string()}), timeout, |reply| {
            Some(match reply.as_str() {
                Some("done") => FindReply::Done,
                Some("cancelled") => FindReply::Cancelled,
                _ if reply.is_null() => FindReply::Nothing,
                _ => FindReply::Job(Box::new(read_record(reply)?)),
            })
        })
    }

    fn cancel(&self, id: Uuid, timeout: Duration) -> Reply<Cancellation> {
        self.change(
            json!({"do": "cancel", "id": id.to_string()}),
            timeout,
            |reply| match reply.as_str() {
                Some("cancelled") => Some(Cancellation::Cancelled),
                Some("running") => Some(Cancellation::Running),
                Some("done") | None => Some(Cancellation::NotFound),
                Some(_) => None,
            },
        )
    }

    fn withdraw(&self, id: Uuid, timeout: Duration) -> Reply<()> {
        self.change(json!({"do": "withdraw", "id": id.to_string()}), timeout, |_| Some(()))
    }

    fn retry(&self, id: Uuid, request: Uuid, timeout: Duration) -> Reply<bool> {
        let request = json!({"do": "retry", "id": id.to_string(), "request": request.to_string()});
        self.change(request, timeout, Value::as_bool)
    }

    fn sweep_dead(&self, until: u64, limit: u32, action: DeadJobAction, timeout: Duration) -> Reply<u64> {
        let is_retry = action == DeadJobAction::Retry;
        let request = json!({"do": "sweep_dead", "until_ms": until, "limit": limit, "send_back": is_retry});
        self.change(request, timeout, Value::as_u64)
    }
}

fn read_id(value: &Value) -> Option<Uuid> {
    value.as_str()?.parse().ok()
}

fn read_record(job: &Value) -> Option<JobRecord> {
    Some(JobRecord {
        id: read_id(&job["id"])?,
        state: STATES.iter().find(|(_, name)| job["state"] == *name)?.0,
        group: text(&job["key"])?,
        payload: text(&job["payload"])?,
        stored: job["stored_us"].as_u64()? / 1_000,
        at: job["state_us"].as_u64()? / 1_000,
        attempts_made: job["tried"].as_u64()?.try_into().ok()?,
        max_attempts: job["attempts"].as_u64()?.try_into().ok()?,
        worker: text(&job["worker"]),
        cause: text(&job["cause"]),
        error: text(&job["error"]),
    })
}

fn read_leased(reply: &Value) -> Option<LeasedJobs> {
    let leased = |job: &Value| {
        let record = read_record(job)?;
        Some(LeasedJob {
            id: record.id,
            token: read_id(&job["token"])?,
            group: record.group,
            payload: record.payload,
            attempts_made: record.attempts_made,
            max_attempts: record.max_attempts,
            delay: duration(&job["delay_ms"])?,
            early: duration(&job["early_ms"])?,
            age: duration(&job["age_ms"])?,
        })
    };
    let upcoming = |job: &Value| {
        Some(UpcomingJob {
            id: read_id(&job[0])?,
            group: text(&job[1])?,
        })
    };
    let unsupported = |job: &Value| {
        Some(UnsupportedJob {
            id: read_id(&job["id"])?,
            position: job["state_us"].as_u64()?,
            payload: text(&job["payload"])?,
        })
    };
    Some(LeasedJobs {
        leased: array(&reply["leased"], leased)?,
        upcoming: array(&reply["upcoming"], upcoming)?,
        dead: array(&reply["dead"], read_id)?,
        unsupported: array(&reply["unsupported"], unsupported)?,
        next: duration(&reply["next_ms"]),
        lost_to_eviction: None,
    })
}

#[cfg(test)]
mod tests {
    use lock_test_postgres::TestDatabase;

    use super::*;
    use crate::backend::cleanup::Server;
    use crate::backend::job_store::tests::{StoreFixture, conformance};
    use crate::backend::postgres::PostgresBackend;
    use crate::backend::settings::BackendSettings;
    use crate::background::runtime::BackgroundRuntime;

    conformance!(fixture);

    async fn fixture() -> StoreFixture {
        let database = TestDatabase::recycled();
        let backend = PostgresBackend::new(&database.url(), &BackendSettings::default()).unwrap();
        let background = Arc::new(BackgroundRuntime::on_own_thread().unwrap());
        backend.releases().start(&background);
        StoreFixture::new(Arc::new(backend), (background, database))
    }
}
