//! The job store in PostgreSQL. Each operation is a request to a SQL function in `sql/jobs.sql`.

use std::sync::Arc;
use std::time::Duration;

use futures_util::{FutureExt, TryFutureExt};
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_derive::Deserialize;
use serde_json::{Value, json};
use uuid::Uuid;

use super::Database;
use super::batch::Encoded;
use super::batcher::reply;
use super::error::unreadable_reply;
use super::json::millis;
use crate::backend::BackendFuture;
#[cfg(feature = "cli-core")]
use crate::backend::job_store::GroupPage;
use crate::backend::job_store::{
    Cancellation, DeadJobAction, EnqueueReply, FindReply, JobCounts, JobRecord, JobResult, JobState, JobStore,
    LeaseJobsRequest, LeasedJob, LeasedJobs, LookAhead, MAX_RETRY_DELAY, MAX_STALLS, MAX_WORKER_DEATHS, NewJob,
    QueueCounts, SettleReply, UNSUPPORTED_ERROR, UnsupportedJob, UpcomingJob,
};

/// No more jobs are added to a reply once its payloads exceed this size.
const MAX_REPLY_BYTES: u32 = 4 * 1024 * 1024;
/// The cap on the offset of a job listing. It is larger than any real offset, but small enough that
/// `offset + limit` cannot overflow on the server.
const MAX_OFFSET: u64 = 1 << 62;

const STATES: [(JobState, &str); 5] = [
    (JobState::Due, "due"),
    (JobState::Delayed, "delayed"),
    (JobState::Running, "running"),
    (JobState::Unsupported, "unsupported"),
    (JobState::Dead, "dead"),
];

type Reply<T> = BackendFuture<'static, T>;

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

    fn query<T: DeserializeOwned + 'static>(&self, mut request: Value, timeout: Duration) -> Reply<T> {
        request["namespace"] = self.namespace.as_str().into();
        Box::pin(self.database.reports.request(Encoded::new(&request, &[]), timeout))
    }

    /// Sends a request that modifies jobs. All such requests of a namespace take the same advisory
    /// lock, so the server runs them one at a time.
    fn change<T: DeserializeOwned + 'static>(&self, mut request: Value, timeout: Duration) -> Reply<T> {
        self.database.sweep_if_due();
        request["names"] = json!([self.channel]);
        request["namespace"] = self.namespace.as_str().into();
        Box::pin(
            self.database
                .jobs
                .request(Encoded::new(&request, &[&self.channel]), timeout),
        )
    }
}

fn read<R: 'static, T: 'static>(reply: Reply<R>, convert: fn(R) -> Option<T>) -> Reply<T> {
    Box::pin(reply.map(move |reply| convert(reply?).ok_or_else(unreadable_reply)))
}

/// Builds the request that enqueues a job. The SQL function `store_call` accepts the same format.
pub(crate) fn enqueue_request(namespace: &str, job: &NewJob) -> Value {
    json!({
        "do": "enqueue", "namespace": namespace, "id": job.id, "key": job.group, "payload": job.payload,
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
        let limit = self.change(enqueue_request(&self.namespace, job), timeout);
        Box::pin(limit.map_ok(|limit: Option<u64>| limit.map_or(EnqueueReply::Stored, EnqueueReply::Full)))
    }

    fn has_unfinished<'a>(&'a self, group: &'a str, timeout: Duration) -> Reply<bool> {
        let request = json!({"do": "has_unfinished", "namespace": self.namespace, "key": group});
        // Use the `locks` connection: an application's call is waiting for this check, so it must
        // not queue behind worker requests or job listings on the other connections.
        let (request, backlog) = (Encoded::new(&request, &[]), Some((group, timeout)));
        Box::pin(reply(self.database.locks.send(request, timeout, backlog)))
    }

    fn lease<'a>(&'a self, request: &'a LeaseJobsRequest, timeout: Duration) -> Reply<LeasedJobs> {
        let (soonest, latest) = match request.upcoming {
            LookAhead::Nothing => (0, 0),
            LookAhead::Soonest(most) => (most, 0),
            LookAhead::Latest(most) => (0, most),
        };
        let request = json!({
            "do": "lease", "tokens": request.tokens, "lease_ms": millis(request.lease),
            "worker": request.worker, "worker_id": request.worker_id, "soonest": soonest, "latest": latest,
            "supported": request.supported, "last_checked": request.last_checked,
            "check_limit": request.check_limit, "max_unsupported_ms": millis(request.max_unsupported_time),
            "unsupported_error": UNSUPPORTED_ERROR, "min_attempts": MAX_WORKER_DEATHS, "max_stalls": MAX_STALLS,
            "max_delay_ms": millis(MAX_RETRY_DELAY), "max_bytes": MAX_REPLY_BYTES,
        });
        read(self.change(request, timeout), Leased::into_jobs)
    }

    fn extend<'a>(&'a self, leases: &'a [(Uuid, Uuid)], lease: Duration, timeout: Duration) -> Reply<Vec<bool>> {
        let tokens: Vec<_> = leases.iter().map(|(_, token)| token).collect();
        let request = json!({"do": "extend", "tokens": tokens, "lease_ms": millis(lease)});
        self.change(request, timeout)
    }

    fn start(&self, _id: Uuid, token: Uuid, lease: Duration, timeout: Duration) -> Reply<bool> {
        let request = json!({"do": "extend", "tokens": [token], "lease_ms": millis(lease), "starts": true});
        Box::pin(
            self.change(request, timeout)
                .map_ok(|[is_started]: [bool; 1]| is_started),
        )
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
        request["id"] = json!(id);
        request["token"] = json!(token);
        request["notify"] = notify.into();
        read(self.change(request, timeout), |reply: String| match &*reply {
            "settled" => Some(SettleReply::Settled),
            "exhausted" => Some(SettleReply::Exhausted),
            "not leased" => Some(SettleReply::NotLeased),
            _ => None,
        })
    }

    fn make_due(&self, id: Uuid, timeout: Duration) -> Reply<()> {
        self.change(json!({"do": "make_due", "id": id}), timeout)
    }

    #[cfg(feature = "cli-core")]
    fn announce(&self, change: String, timeout: Duration) -> Reply<()> {
        self.query(json!({"do": "announce", "change": change}), timeout)
    }

    fn count(&self, timeout: Duration) -> Reply<JobCounts> {
        Box::pin(
            self.query(json!({"do": "count"}), timeout)
                .map_ok(|reply: Counts| JobCounts {
                    counts: QueueCounts {
                        due: reply.due,
                        delayed: reply.delayed,
                        running: reply.running,
                        unsupported: reply.unsupported,
                        dead: reply.dead,
                        oldest_due: reply.oldest_due_ms.map(Duration::from_millis),
                    },
                    now: reply.now_us / 1_000,
                }),
        )
    }

    fn list(&self, state: JobState, offset: u64, limit: u32, timeout: Duration) -> Reply<Vec<JobRecord>> {
        let state = STATES.iter().find(|(known, _)| *known == state).map(|(_, name)| name);
        let request = json!({
            "do": "list_jobs", "state": state, "offset": offset.min(MAX_OFFSET), "limit": limit,
            "max_bytes": MAX_REPLY_BYTES,
        });
        read(self.query(request, timeout), |jobs: Vec<Job>| {
            jobs.into_iter().map(Job::into_record).collect()
        })
    }

    #[cfg(feature = "cli-core")]
    fn list_group(&self, group: String, limit: u32, timeout: Duration) -> Reply<GroupPage> {
        let request = json!({"do": "list_group", "key": group, "limit": limit});
        read(self.query(request, timeout), |(count, jobs): (u64, Vec<Job>)| {
            let jobs = jobs.into_iter().map(Job::into_record).collect::<Option<_>>()?;
            Some(GroupPage { jobs, count })
        })
    }

    fn find(&self, id: Uuid, timeout: Duration) -> Reply<FindReply> {
        read(
            self.query(json!({"do": "find", "id": id}), timeout),
            |found| match found {
                None => Some(FindReply::Nothing),
                Some(Found::Job(job)) => Some(FindReply::Job(Box::new(job.into_record()?))),
                Some(Found::Ended(how)) if how == "done" => Some(FindReply::Done),
                Some(Found::Ended(how)) => (how == "cancelled").then_some(FindReply::Cancelled),
            },
        )
    }

    fn cancel(&self, id: Uuid, timeout: Duration) -> Reply<Cancellation> {
        let reply = self.change(json!({"do": "cancel", "id": id}), timeout);
        read(reply, |reply: Option<String>| match reply.as_deref() {
            Some("cancelled") => Some(Cancellation::Cancelled),
            Some("running") => Some(Cancellation::Running),
            Some("done") | None => Some(Cancellation::NotFound),
            Some(_) => None,
        })
    }

    fn withdraw(&self, id: Uuid, timeout: Duration) -> Reply<()> {
        Box::pin(
            self.change(json!({"do": "withdraw", "id": id}), timeout)
                .map_ok(|IgnoredAny| ()),
        )
    }

    fn retry(&self, id: Uuid, request: Uuid, timeout: Duration) -> Reply<bool> {
        let request = json!({"do": "retry", "id": id, "request": request});
        self.change(request, timeout)
    }

    fn sweep_dead(&self, until: u64, limit: u32, action: DeadJobAction, timeout: Duration) -> Reply<u64> {
        let is_retry = action == DeadJobAction::Retry;
        let request = json!({"do": "sweep_dead", "until_ms": until, "limit": limit, "send_back": is_retry});
        self.change(request, timeout)
    }
}

#[derive(Deserialize)]
struct Counts {
    due: u64,
    delayed: u64,
    running: u64,
    unsupported: u64,
    dead: u64,
    oldest_due_ms: Option<u64>,
    now_us: u64,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum Found {
    Ended(String),
    Job(Box<Job>),
}

#[derive(Deserialize)]
struct Job {
    id: Uuid,
    state: String,
    key: String,
    payload: String,
    stored_us: u64,
    state_us: u64,
    tried: u32,
    attempts: u32,
    worker: Option<String>,
    cause: Option<String>,
    error: Option<String>,
    token: Option<Uuid>,
    delay_ms: Option<u64>,
    early_ms: Option<u64>,
    age_ms: Option<u64>,
}

impl Job {
    fn into_record(self) -> Option<JobRecord> {
        Some(JobRecord {
            id: self.id,
            state: STATES.iter().find(|(_, name)| self.state == *name)?.0,
            group: self.key,
            payload: self.payload,
            stored: self.stored_us / 1_000,
            at: self.state_us / 1_000,
            attempts_made: self.tried,
            max_attempts: self.attempts,
            worker: self.worker,
            cause: self.cause,
            error: self.error,
        })
    }

    fn into_leased(self) -> Option<LeasedJob> {
        Some(LeasedJob {
            id: self.id,
            token: self.token?,
            group: self.key,
            payload: self.payload,
            attempts_made: self.tried,
            max_attempts: self.attempts,
            delay: Duration::from_millis(self.delay_ms?),
            early: Duration::from_millis(self.early_ms?),
            age: Duration::from_millis(self.age_ms?),
        })
    }
}

#[derive(Deserialize)]
struct Leased {
    leased: Vec<Job>,
    upcoming: Vec<(Uuid, String)>,
    dead: Vec<Uuid>,
    unsupported: Vec<Job>,
    next_ms: Option<u64>,
}

impl Leased {
    fn into_jobs(self) -> Option<LeasedJobs> {
        let upcoming = |(id, group)| UpcomingJob { id, group };
        let unsupported = |job: Job| UnsupportedJob {
            id: job.id,
            position: job.state_us,
            payload: job.payload,
        };
        Some(LeasedJobs {
            leased: self.leased.into_iter().map(Job::into_leased).collect::<Option<_>>()?,
            upcoming: self.upcoming.into_iter().map(upcoming).collect(),
            dead: self.dead,
            unsupported: self.unsupported.into_iter().map(unsupported).collect(),
            next: self.next_ms.map(Duration::from_millis),
            lost_to_eviction: None,
        })
    }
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
