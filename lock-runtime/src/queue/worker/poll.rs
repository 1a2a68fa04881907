//! The main loop of a worker: leases as many jobs as it can run, and sleeps until there may be more.

use std::collections::VecDeque;
use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};
use uuid::Uuid;

use super::super::function::Functions;
use super::super::job_lease::{JobLease, JobLeases};
use super::super::store_client::{JobStoreClient, RetryLimits};
use super::super::telemetry;
use super::Worker;
use super::execute::{WorkerContext, run_job};
use super::free_lock_watch::LockWatches;
use crate::backend::job_store::{
    LeaseJobsRequest, LeasedJob, LeasedJobs, LookAhead, MAX_UNSUPPORTED_TIME, UnsupportedJob,
};
use crate::backend::{Failure, SubscribeTo};
use crate::background::backoff::doubling_delays;
use crate::background::runtime::boxed;
use crate::mutex::Mutex;
use crate::shared::outage_log::{FailingOperation, FailureGuard};

/// The server does nothing else for the queue while it leases, and Redis leases no more in one request.
const JOBS_PER_POLL: usize = 100;
/// A worker watches at most so many locks. Jobs for other locks start at the time of their next attempt.
const MAX_WATCHED_LOCKS: usize = 1_000;
/// After a message about new jobs, the worker asks for so many of the newest. The others are in the next survey.
const NEWEST_WATCHED: usize = 32;
const UNSUPPORTED_PER_POLL: usize = 100;
/// The worker polls at least this often, because a message may be lost.
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(10);
/// The minimum delay after a poll that returned no jobs: there can be many messages about jobs that are not due yet.
const POLL_DEBOUNCE: Duration = Duration::from_millis(10);
/// The timeout for dropping the last bodies, and again for storing the last results.
const LAST_REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) async fn run_until<F: Future>(worker: Worker, functions: Functions, client: JobStoreClient, stop: F) {
    let shared = Arc::clone(client.shared());
    let mut subscription = client.backend().subscribe(SubscribeTo::Jobs(client.store().channel()));
    let (leases, _heartbeat) = JobLeases::new(client.clone(), worker.lease);
    let watches = LockWatches::new(client, MAX_WATCHED_LOCKS);
    let end_watches = watches.end_with();
    let context = Arc::new(WorkerContext {
        manager: worker.manager,
        functions,
        state: worker.state,
        watches: watches.clone(),
        reported_functions: Mutex::default(),
    });
    // Declared after the values that the runs use, so that the runs are dropped first.
    let mut running = JoinSet::new();
    let mut stop = pin!(stop);
    let mut poller = Poller::new(&leases, &context);
    // The subscription must exist before the first poll, so that no new job is missed.
    if timeout(Duration::from_millis(500), subscription.ready()).await.is_err() {
        tracing::debug!("no subscription yet; the worker polls at intervals");
    }
    loop {
        let has_room = running.len() < worker.concurrency;
        // No request is cancelled here: `poll` is awaited after the `select!`.
        tokio::select! {
            biased;
            _ = stop.as_mut() => break,
            () = shared.shutdown_started.cancelled() => break,
            Some(ended) = running.join_next() => {
                telemetry::run_ended(&ended);
                // The next job of the same lock is probably due now.
                poller.poll_soon(LookAhead::Nothing);
            }
            _ = subscription.notified(), if has_room => poller.poll_soon(LookAhead::Latest(NEWEST_WATCHED)),
            () = sleep_until(poller.next_poll(has_room)) => {}
        }
        // One poll replaces all runs that have ended. Otherwise the worker would start one job for each round trip.
        while let Some(ended) = running.try_join_next() {
            telemetry::run_ended(&ended);
            poller.poll_soon(LookAhead::Nothing);
        }
        let room = worker.concurrency.saturating_sub(running.len());
        if Instant::now() < poller.next_poll(room > 0) {
            continue;
        }
        let reply = poller.poll(room.min(JOBS_PER_POLL), &shared.owner).await;
        for (lease, job) in reply.leased {
            running.spawn(boxed(run_job(Arc::clone(&context), lease, job)));
        }
        for upcoming in reply.upcoming {
            watches.watch(upcoming.id, &upcoming.group, Duration::ZERO);
        }
    }
    leases.stop();
    drop(end_watches);
    let grace = async {
        while let Some(ended) = running.join_next().await {
            telemetry::run_ended(&ended);
        }
    };
    if timeout(worker.grace, grace).await.is_err() {
        tracing::warn!(
            calls = running.len(),
            "the worker's grace is over; the running bodies are dropped, and their calls run again"
        );
        if timeout(LAST_REQUEST_TIMEOUT, running.shutdown()).await.is_err() {
            tracing::warn!(
                "a body blocks its thread and cannot be dropped; its call runs again when its `claim_lease` has expired"
            );
        }
    }
    if timeout(LAST_REQUEST_TIMEOUT, leases.wait_settled()).await.is_err() {
        tracing::warn!("the results of some calls could not be stored in time; these calls run again");
    }
}

/// Decides when to lease jobs, and for what to ask.
struct Poller<'a> {
    leases: &'a Arc<JobLeases>,
    context: &'a WorkerContext,
    worker_id: Uuid,
    next: Instant,
    /// The next poll if the worker has no room. It leases nothing, but it shows the backend that the worker is alive.
    next_without_room: Instant,
    /// No message causes a poll before this time.
    not_before: Instant,
    /// The jobs that are not due yet for which the next poll asks.
    look_ahead: LookAhead,
    /// The next poll that asks for all jobs whose locks may be watched: messages may be lost, and there may be room again.
    next_survey: Instant,
    /// The position of the last unsupported job that this worker has checked.
    last_checked: u64,
    /// The unsupported jobs that this worker can run, with their positions. They wait until it has room.
    supported: VecDeque<(u64, Uuid)>,
    /// A request without a reply. It is repeated unchanged, so that the reply has the jobs that were leased for it.
    unanswered: Option<LeaseJobsRequest>,
    retry_delays: Box<dyn Iterator<Item = Duration> + Send>,
    /// `Some` after a failed poll. Until a poll succeeds, no other reply counts as the end of the outage.
    outage: Option<FailureGuard>,
}

#[derive(Default)]
struct PollResult {
    leased: Vec<(JobLease, LeasedJob)>,
    upcoming: Vec<crate::backend::job_store::UpcomingJob>,
}

impl<'a> Poller<'a> {
    fn new(leases: &'a Arc<JobLeases>, context: &'a WorkerContext) -> Self {
        let now = Instant::now();
        Self {
            leases,
            context,
            worker_id: Uuid::new_v4(),
            next: now,
            next_without_room: now,
            not_before: now,
            look_ahead: LookAhead::Nothing,
            next_survey: now,
            last_checked: 0,
            supported: VecDeque::new(),
            unanswered: None,
            retry_delays: Box::new(doubling_delays()),
            outage: None,
        }
    }

    /// Returns the time of the next poll.
    fn next_poll(&self, has_room: bool) -> Instant {
        if has_room { self.next } else { self.next_without_room }
    }

    /// Polls as soon as possible, because there may be jobs to lease.
    fn poll_soon(&mut self, ahead: LookAhead) {
        self.next = self.next.min(self.not_before.max(Instant::now()));
        if self.look_ahead == LookAhead::Nothing {
            self.look_ahead = ahead;
        }
    }

    /// Leases at most `wanted` jobs.
    async fn poll(&mut self, wanted: usize, worker: &str) -> PollResult {
        let request = match self.unanswered.take() {
            Some(request) => {
                // The first try may have leased jobs. Extend their leases, or the backend gives the jobs to others.
                self.leases.extend_all().await;
                request
            }
            None => self.request(wanted, worker),
        };
        let now = Instant::now;
        self.next_without_room = now() + MAX_POLL_INTERVAL;
        match lease_jobs(self.leases, request.clone()).await {
            Ok((reply, leased)) => {
                self.retry_delays = Box::new(doubling_delays());
                self.outage = None;
                self.leases.client().record_reply();
                // The reply has upcoming jobs only if there were too few due ones.
                let has_upcoming = leased.len() < request.tokens.len();
                if has_upcoming {
                    self.look_ahead = LookAhead::Nothing;
                }
                if has_upcoming && matches!(request.upcoming, LookAhead::Soonest(_)) {
                    self.next_survey = now() + MAX_POLL_INTERVAL;
                }
                self.not_before = now()
                    + if leased.is_empty() {
                        POLL_DEBOUNCE
                    } else {
                        Duration::ZERO
                    };
                self.supported.retain(|(_, id)| !request.supported.contains(id));
                let found_unsupported = !reply.unsupported.is_empty();
                self.check_unsupported(reply.unsupported);
                self.next = match reply.next {
                    // There may be more jobs.
                    _ if leased.len() == request.tokens.len() || found_unsupported || !self.supported.is_empty() => {
                        now()
                    }
                    Some(next) => now() + next.min(MAX_POLL_INTERVAL),
                    None => now() + MAX_POLL_INTERVAL,
                };
                telemetry::dead_lettered(&reply.dead);
                if let Some(dead_letters) = reply.lost_to_eviction {
                    telemetry::evicted(dead_letters);
                }
                PollResult {
                    leased,
                    upcoming: reply.upcoming,
                }
            }
            Err(failure) => {
                let shared = self.leases.client().shared();
                self.outage
                    .get_or_insert_with(|| FailureGuard::new(shared, FailingOperation::Poll));
                self.leases.client().record_failure(&failure);
                self.next = now() + self.retry_delays.next().unwrap_or(MAX_POLL_INTERVAL);
                self.not_before = self.next;
                self.unanswered = Some(request);
                PollResult::default()
            }
        }
    }

    fn request(&self, wanted: usize, worker: &str) -> LeaseJobsRequest {
        let supported: Vec<Uuid> = self.supported.iter().take(wanted).map(|(_, id)| *id).collect();
        let (last_checked, check_limit) = match self.supported.get(wanted) {
            // This job is supported, but there is no room for it. So the worker must not skip it.
            Some((position, _)) => (position - 1, 0),
            None if wanted == 0 => (self.last_checked, 0),
            None => (self.last_checked, UNSUPPORTED_PER_POLL),
        };
        LeaseJobsRequest {
            tokens: (0..wanted).map(|_| Uuid::new_v4()).collect(),
            lease: self.leases.lease(),
            worker: worker.to_owned(),
            upcoming: if Instant::now() >= self.next_survey {
                LookAhead::Soonest(MAX_WATCHED_LOCKS)
            } else {
                self.look_ahead
            },
            worker_id: self.worker_id,
            last_checked,
            check_limit,
            supported,
            max_unsupported_time: MAX_UNSUPPORTED_TIME,
        }
    }

    /// Checks each job only once, because neither the job nor this program changes.
    fn check_unsupported(&mut self, jobs: Vec<UnsupportedJob>) {
        for job in jobs {
            self.last_checked = job.position;
            if self.context.supports(&job.payload) {
                self.supported.push_back((job.position, job.id));
            }
        }
    }
}

/// Leases jobs. The `JobLease` of each is made when the reply arrives: if this future was dropped before, the leases are
/// dropped, too, and hand the jobs back.
async fn lease_jobs(
    leases: &Arc<JobLeases>,
    request: LeaseJobsRequest,
) -> Result<(LeasedJobs, Vec<(JobLease, LeasedJob)>), Failure> {
    let owner = Arc::clone(leases);
    leases
        .client()
        .request(
            RetryLimits::FOR_CALLER,
            move |store, timeout| {
                let request = request.clone();
                Box::pin(async move { store.lease(&request, timeout).await })
            },
            move |mut reply: LeasedJobs| {
                let jobs = std::mem::take(&mut reply.leased);
                let leased = jobs.into_iter().map(|job| (JobLease::new(&owner, &job), job)).collect();
                (reply, leased)
            },
        )
        .await
}
