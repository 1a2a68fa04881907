//! The tests that every job backend must pass.
//!
//! A store runs them with one line in its own tests: `conformance!(fixture);`. `fixture` is an
//! async function that returns a new [`StoreFixture`] for each test.

pub(in crate::backend) mod administration;
pub(in crate::backend) mod batches;
#[cfg(feature = "__all_tests")]
pub(in crate::backend) mod copies;
pub(in crate::backend) mod enqueuing;
pub(in crate::backend) mod leasing;
pub(in crate::backend) mod listing;
pub(in crate::backend) mod notifications;
pub(in crate::backend) mod order;
pub(in crate::backend) mod parking;
pub(in crate::backend) mod results;
pub(in crate::backend) mod scheduling;
pub(in crate::backend) mod unsupported;
#[cfg(feature = "__all_tests")]
pub(in crate::backend) mod waiting;

use std::any::Any;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use uuid::Uuid;

use crate::backend::Backend;
use crate::backend::choice::job_backends::job_backend;
use crate::backend::jobs::{
    DueTime, EnqueueReply, FindReply, JobBackend, JobCounts, JobRecord, JobResult, JobState, LeaseJobsRequest,
    LeasedJob, LeasedJobs, MIN_ATTEMPTS_AFTER_DEATHS, NewJob, SettleReply, Settlement,
};

/// The timeout of each operation, and of each condition that a test waits for.
const TIMEOUT: Duration = Duration::from_secs(10);
/// A lease or a delay that does not end during a test.
const LONG: Duration = Duration::from_secs(3_600);
/// A lease or delay that is short enough for a test to wait out.
const SHORT: Duration = Duration::from_millis(30);

/// The reply to a batch of one.
#[derive(Debug, PartialEq, Eq)]
enum Enqueued {
    Stored,
    Coalesced(Uuid),
    Full(u64),
}

/// An empty store, and its backend.
pub(in crate::backend) struct StoreFixture {
    backend: Arc<dyn Backend>,
    store: Arc<dyn JobBackend>,
    /// A value that is dropped after the store, such as the server.
    _alive: Box<dyn Any>,
}

pub(in crate::backend) fn jobs(backend: Arc<dyn Backend>, namespace: &str) -> Arc<dyn JobBackend> {
    job_backend(&backend.capabilities(namespace), None).unwrap()
}

impl StoreFixture {
    pub(in crate::backend) fn new(backend: Arc<dyn Backend>, alive: impl Any) -> Self {
        Self {
            store: jobs(Arc::clone(&backend), "shop:"),
            backend,
            _alive: Box::new(alive),
        }
    }

    fn other(&self, namespace: &str) -> Arc<dyn JobBackend> {
        jobs(Arc::clone(&self.backend), namespace)
    }

    async fn store(&self, call: &NewJob) -> Enqueued {
        match self.store.enqueue(std::slice::from_ref(call), TIMEOUT).await.unwrap() {
            EnqueueReply::Stored { coalesced } => coalesced
                .get(&call.id)
                .copied()
                .map_or(Enqueued::Stored, Enqueued::Coalesced),
            EnqueueReply::Full(count) => Enqueued::Full(count),
        }
    }

    /// Enqueues a job that is due immediately.
    async fn due(&self, group: &str) -> Uuid {
        self.stored(call(group)).await
    }

    /// Enqueues a job in an empty group, and postpones it beyond the end of the test.
    async fn retrying(&self, group: &str) -> Uuid {
        self.delayed_by(group, LONG).await
    }

    async fn delayed_by(&self, group: &str, delay: Duration) -> Uuid {
        let id = self.due(group).await;
        let leased = self.lease_due(100).await;
        assert!(leased_ids(&leased).contains(&id), "the group must be empty");
        for job in leased {
            let postponed = JobResult::Postponed { delay, error: None };
            self.settle(&job, if job.id == id { postponed } else { JobResult::HandedBack })
                .await;
        }
        id
    }

    async fn stored(&self, call: NewJob) -> Uuid {
        assert_eq!(self.store(&call).await, Enqueued::Stored);
        call.id
    }

    async fn lease(&self, request: &LeaseJobsRequest) -> LeasedJobs {
        self.store.lease(request, TIMEOUT).await.unwrap()
    }

    /// Takes long leases on at most `count` jobs.
    async fn lease_due(&self, count: usize) -> Vec<LeasedJob> {
        self.lease(&request(count, LONG)).await.leased
    }

    async fn lease_one(&self) -> LeasedJob {
        let mut job = self.lease_due(1).await;
        job.pop().expect("a job can be leased")
    }

    async fn lease_soon(&self) -> LeasedJob {
        soon("a job can be leased", async || self.lease_due(1).await.pop()).await
    }

    /// Leases and starts the next job, which must be `id`, then waits for the lease to expire.
    async fn abandon(&self, id: Uuid) -> LeasedJob {
        let mut job = self.lease(&request(1, SHORT)).await.leased;
        let job = job.pop().expect("a job can be leased");
        assert_eq!(job.id, id);
        assert!(self.start(&job, SHORT).await);
        self.after(SHORT).await;
        job
    }

    /// Lets the leases of `id`, the only job, expire until it dies. Returns the last lease.
    async fn abandon_for_good(&self, id: Uuid) -> LeasedJob {
        let mut last = self.abandon(id).await;
        let given_up = soon("it is given up", async || {
            let mut leases = self.lease(&request(1, SHORT)).await;
            if let Some(job) = leases.leased.pop() {
                assert!(self.start(&job, SHORT).await);
                last = job;
            }
            if leases.dead.is_empty() {
                None
            } else {
                Some(dead_ids(&leases))
            }
        });
        assert_eq!(given_up.await, [id]);
        last
    }

    /// Waits until `delay` has passed on the clock of the store.
    async fn after(&self, delay: Duration) {
        let until = self.count().await.now + u64::try_from(delay.as_millis()).unwrap();
        soon("time passes", async || (self.count().await.now > until).then_some(())).await;
    }

    async fn settle(&self, job: &LeasedJob, result: JobResult) -> SettleReply {
        self.settle_as(job.id, job.token, result).await
    }

    async fn settle_as(&self, id: Uuid, token: Uuid, result: JobResult) -> SettleReply {
        self.store
            .settle(&Settlement { id, token, result }, TIMEOUT)
            .await
            .unwrap()
    }

    async fn dead(&self, group: &str) -> Uuid {
        let id = self.due(group).await;
        let job = self.lease_one().await;
        assert_eq!(job.id, id, "nothing else may be due");
        assert_eq!(self.settle(&job, dead("failed", "no luck")).await, SettleReply::Settled);
        id
    }

    async fn unsupported(&self, group: &str) -> Uuid {
        let id = self.due(group).await;
        let job = self.lease_one().await;
        assert_eq!(job.id, id, "nothing else may be due");
        assert_eq!(self.settle(&job, unknown()).await, SettleReply::Settled);
        id
    }

    async fn extend(&self, job: &LeasedJob, lease: Duration) -> bool {
        let leases = [(job.id, job.token)];
        self.store.extend(&leases, lease, TIMEOUT).await.unwrap()[0]
    }

    async fn start(&self, job: &LeasedJob, lease: Duration) -> bool {
        self.store.start(job.id, job.token, lease, TIMEOUT).await.unwrap()
    }

    async fn park(&self, job: &LeasedJob, lease: Duration) -> bool {
        self.store.park(job.id, job.token, lease, TIMEOUT).await.unwrap()
    }

    async fn count(&self) -> JobCounts {
        self.store.count(TIMEOUT).await.unwrap()
    }

    /// Returns the numbers of due, retrying, running and dead jobs.
    async fn counts(&self) -> [u64; 4] {
        let count = self.count().await.counts;
        [count.due, count.retrying, count.running, count.dead]
    }

    async fn find(&self, id: Uuid) -> FindReply {
        self.store.find(id, TIMEOUT).await.unwrap()
    }

    async fn record(&self, id: Uuid) -> JobRecord {
        match self.find(id).await {
            FindReply::Job(record) => *record,
            other => panic!("the job does not exist: {other:?}"),
        }
    }

    async fn list(&self, state: JobState, offset: u64, limit: u32) -> Vec<JobRecord> {
        self.store.list(state, offset, limit, TIMEOUT).await.unwrap()
    }

    async fn ids(&self, state: JobState) -> Vec<Uuid> {
        ids(&self.list(state, 0, 1_000).await)
    }
}

pub(in crate::backend) fn call(group: &str) -> NewJob {
    NewJob {
        id: Uuid::new_v4(),
        group: group.to_owned(),
        payload: format!("a job for {group}"),
        delay: Duration::ZERO,
        digest: None,
        max_attempts: 5,
        limit: 1_000,
        due: DueTime::default(),
    }
}

/// Returns a batch of `count` jobs like `job`, which no limit refuses.
fn copies_of(job: &NewJob, count: usize) -> Vec<NewJob> {
    let copy = || NewJob {
        id: Uuid::new_v4(),
        limit: u64::MAX,
        ..job.clone()
    };
    std::iter::repeat_with(copy).take(count).collect()
}

fn request(count: usize, lease: Duration) -> LeaseJobsRequest {
    LeaseJobsRequest {
        idle_for: None,
        watch_interval: None,
        tokens: (0..count).map(|_| Uuid::new_v4()).collect(),
        lease,
        worker: "worker-1".to_owned(),
        worker_id: Uuid::new_v4(),
        last_checked: 0,
        check_limit: 100,
        supported: Vec::new(),
        max_unsupported_time: LONG,
        reply_size: crate::backend::jobs::ReplySize::Large,
    }
}

fn unknown() -> JobResult {
    JobResult::Unsupported {
        cause: "unknown function".to_owned(),
        error: "never heard of it".to_owned(),
    }
}

fn dead(cause: &str, error: &str) -> JobResult {
    JobResult::Dead {
        cause: cause.to_owned(),
        error: error.to_owned(),
    }
}

fn again(delay: Duration) -> JobResult {
    JobResult::Retry {
        delay,
        cause: "exhausted".to_owned(),
        error: "not yet".to_owned(),
    }
}

fn ids(page: &[JobRecord]) -> Vec<Uuid> {
    page.iter().map(|record| record.id).collect()
}

fn dead_ids(reply: &LeasedJobs) -> Vec<Uuid> {
    reply.dead.iter().map(|job| job.id).collect()
}

fn leased_ids(job: &[LeasedJob]) -> Vec<Uuid> {
    job.iter().map(|job| job.id).collect()
}

/// Polls `check` until it returns a value.
async fn soon<T>(what: &str, mut check: impl AsyncFnMut() -> Option<T>) -> T {
    let start = Instant::now();
    loop {
        if let Some(found) = check().await {
            return found;
        }
        assert!(start.elapsed() < TIMEOUT, "not in time: {what}");
        sleep(Duration::from_millis(1)).await;
    }
}

/// Defines all tests for the store of the async function `$fixture`.
macro_rules! conformance {
    ($fixture:path, remote) => {
        $crate::backend::jobs::tests::conformance! { $fixture;
            copies: late_copy_of_request_uses_no_token_twice
                success_beside_its_copy_counts_once;
            waiting: list_has_running_order_and_misses_no_job_while_others_end;
        }
    };
    ($fixture:path $(; $($more:tt)*)?) => {
        $crate::backend::jobs::tests::conformance! { @ $fixture;
            enqueuing: leased_job_equals_enqueued_job
                repeated_enqueue_stores_job_once
                repeated_enqueue_leaves_leased_job_unchanged
                repeated_enqueue_does_not_revive_ended_job
                full_queue_reports_its_length
                limit_counts_running_jobs_but_not_dead_letters
                repeated_enqueue_succeeds_when_queue_is_full
                namespaces_have_separate_jobs
                megabyte_payload_is_stored
                late_enqueue_does_not_revive_withdrawn_job
                job_is_withdrawn_unless_running;
            batches: jobs_of_group_keep_their_order_within_and_across_batches
                jobs_are_listed_in_their_order_within_and_across_batches
                jobs_for_one_time_are_listed_in_their_order_once_they_are_due
                only_first_job_of_each_group_is_leased
                job_is_coalesced_with_the_one_before_it_in_its_group
                scheduled_jobs_keep_their_order
                batch_overtakes_no_overdue_job
                batch_needs_room_for_all_jobs_that_are_not_coalesced
                batch_that_is_sent_twice_is_stored_once
                batch_without_reply_is_ignored_once_its_withdrawal_has_begun;
            order: jobs_of_group_run_in_enqueue_order
                only_first_job_of_group_is_leased
                different_groups_run_concurrently
                oldest_due_job_is_leased_first
                group_waits_for_retry_of_its_first_job
                job_stays_first_in_group_until_it_ends
                similar_keys_form_separate_groups
                next_job_is_leased_after_success
                next_job_is_leased_after_dead_letter
                next_job_is_leased_after_cancellation
                next_job_is_leased_after_last_attempt
                cancelling_middle_job_does_not_start_next_job
                group_keeps_order_under_random_operations;
            leasing: empty_store_leases_nothing
                one_job_is_leased_per_token
                repeated_request_leases_same_jobs
                job_with_expired_lease_counts_as_due
                first_two_lease_expiries_use_no_attempt_and_no_delay
                lease_expiring_before_start_uses_no_attempt
                extended_lease_does_not_expire
                ended_lease_is_not_extended
                job_whose_leases_keep_expiring_becomes_dead_letter
                next_poll_is_at_lease_expiry_or_due_time
                many_expired_leases_are_all_leased_again;
            results: successful_job_is_removed
                late_success_completes_requeued_job
                late_success_completes_job_leased_by_another_worker
                late_success_completes_dead_letter
                late_success_is_refused_while_job_may_run_without_start
                late_postponement_refunds_attempt
                late_failure_or_hand_back_is_ignored
                result_for_ended_job_is_ignored
                result_with_unknown_token_is_ignored
                next_attempt_waits_for_its_delay
                job_is_dead_after_last_attempt
                returned_job_keeps_due_time_and_attempts
                dead_letter_has_cause_and_error
                concurrent_results_each_get_their_own_reply
                repeated_result_counts_once;
            unsupported: unsupported_job_is_reported_and_leased_by_id
                unsupported_job_stays_first_and_keeps_attempts
                each_unsupported_job_is_reported_once
                unsupported_job_expires_only_after_all_workers_checked_it
                unsupported_job_is_cancelled
                absent_worker_is_forgotten_when_job_may_wait_no_longer
                unsupported_jobs_count_toward_limit;
            parking: parked_job_is_due_but_not_leased_again
                late_park_does_not_let_started_job_be_cancelled
                cancelled_parked_job_does_not_start
                expiry_costs_parked_job_nothing
                missed_slots_are_counted_until_another_result;
            scheduling: scheduled_job_is_in_no_group_but_counts
                scheduled_jobs_join_group_at_their_time_in_order
                overdue_job_is_listed_as_due_and_dated_from_its_time
                overdue_job_is_part_of_its_group_before_any_poll
                later_job_does_not_overtake_overdue_job
                many_overdue_jobs_of_group_hold_up_no_other_group
                time_in_past_means_now;
            administration: waiting_job_is_cancelled
                running_job_is_not_cancelled
                cancelling_dead_letter_deletes_it
                cancelling_unknown_or_finished_job_finds_nothing
                cancellation_is_idempotent
                job_with_expired_lease_is_cancelled
                retried_dead_letter_goes_last_in_its_group
                retried_dead_letter_gets_all_attempts_back
                retry_ends_backoff_and_keeps_place_and_attempts
                due_running_or_scheduled_job_is_not_retried
                dead_letters_are_retried_in_order_of_death
                purge_deletes_only_dead_letters
                sweep_respects_limit
                sweep_skips_dead_letters_after_cutoff;
            listing: job_is_found_in_every_state
                outcome_of_ended_job_is_remembered
                jobs_are_counted_by_state
                counts_include_age_of_oldest_due_job
                waiting_jobs_are_listed_by_due_time
                running_jobs_are_listed_with_their_workers
                dead_letters_are_listed_latest_first
                page_respects_limit
                pages_add_up_to_full_list
                page_past_end_is_empty;
            notifications: enqueue_notifies_workers
                earliest_scheduled_job_notifies_workers
                result_notifies_workers
                cancellation_notifies_workers_of_next_job
                retry_notifies_workers
                retry_of_all_dead_letters_wakes_a_worker_for_each
                batch_wakes_a_worker_for_each_group
                success_notifies_waiters
                dead_letter_notifies_waiters
                cancellation_notifies_waiters
                job_dying_of_expired_leases_notifies_waiters;
            $($($more)*)?
        }
    };
    (@ $fixture:path; $($group:ident: $($name:ident)+;)+) => {
        mod conformance {
            use super::*;

            $(mod $group {
                use super::*;

                $(#[tokio::test]
                async fn $name() {
                    $crate::backend::jobs::tests::$group::$name($fixture().await).await;
                })+
            })+
        }
    };
}
pub(in crate::backend) use conformance;
