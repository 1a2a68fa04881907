//! The tests that every job store must pass.
//!
//! A store runs them with one line in its own tests: `conformance!(fixture);`. `fixture` is an
//! async function that returns a new [`StoreFixture`] for each test.

pub(in crate::backend) mod administration;
pub(in crate::backend) mod enqueuing;
pub(in crate::backend) mod leasing;
pub(in crate::backend) mod listing;
pub(in crate::backend) mod making_due;
pub(in crate::backend) mod notifications;
pub(in crate::backend) mod order;
pub(in crate::backend) mod results;
pub(in crate::backend) mod unsupported;

use std::any::Any;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use uuid::Uuid;

use crate::backend::Backend;
use crate::backend::job_store::{
    EnqueueReply, FindReply, JobCounts, JobRecord, JobResult, JobState, JobStore, LeaseJobsRequest, LeasedJob,
    LeasedJobs, LookAhead, MIN_ATTEMPTS_AFTER_DEATHS, NewJob, SettleReply,
};

/// The timeout of each operation, and of each condition that a test waits for.
const TIMEOUT: Duration = Duration::from_secs(10);
/// A lease or a delay that does not end during a test.
const LONG: Duration = Duration::from_secs(3_600);
/// A lease or delay that is short enough for a test to wait out.
const SHORT: Duration = Duration::from_millis(30);

/// An empty store, and its backend.
pub(in crate::backend) struct StoreFixture {
    backend: Arc<dyn Backend>,
    store: Arc<dyn JobStore>,
    /// A value that is dropped after the store, such as the server.
    _alive: Box<dyn Any>,
}

pub(in crate::backend) fn job_store(backend: Arc<dyn Backend>, namespace: &str) -> Arc<dyn JobStore> {
    backend.capabilities(namespace).jobs.unwrap()
}

impl StoreFixture {
    pub(in crate::backend) fn new(backend: Arc<dyn Backend>, alive: impl Any) -> Self {
        Self {
            store: job_store(Arc::clone(&backend), "shop:"),
            backend,
            _alive: Box::new(alive),
        }
    }

    fn other(&self, namespace: &str) -> Arc<dyn JobStore> {
        job_store(Arc::clone(&self.backend), namespace)
    }

    async fn store(&self, call: &NewJob) -> EnqueueReply {
        self.store.enqueue(call, TIMEOUT).await.unwrap()
    }

    /// Enqueues a job that is due immediately.
    async fn due(&self, group: &str) -> Uuid {
        self.stored(call(group)).await
    }

    /// Enqueues a job that is due after a long delay, or when its lock is released.
    async fn delayed(&self, group: &str) -> Uuid {
        self.stored(NewJob {
            delay: LONG,
            ..call(group)
        })
        .await
    }

    async fn stored(&self, call: NewJob) -> Uuid {
        assert_eq!(self.store(&call).await, EnqueueReply::Stored);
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

    /// Waits until a job can be leased, and leases it.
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
            (!leases.dead.is_empty()).then_some(leases.dead)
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
        self.store.settle(id, token, &result, true, TIMEOUT).await.unwrap()
    }

    /// Enqueues a job and makes it a dead letter.
    async fn dead(&self, group: &str) -> Uuid {
        let id = self.due(group).await;
        let job = self.lease_one().await;
        assert_eq!(job.id, id, "nothing else may be due");
        assert_eq!(self.settle(&job, dead("failed", "no luck")).await, SettleReply::Settled);
        id
    }

    /// Enqueues a job and reports it as unsupported.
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

    async fn make_due(&self, id: Uuid) {
        self.store.make_due(id, TIMEOUT).await.unwrap();
    }

    async fn count(&self) -> JobCounts {
        self.store.count(TIMEOUT).await.unwrap()
    }

    /// Returns the numbers of due, delayed, running and dead jobs.
    async fn counts(&self) -> [u64; 4] {
        let count = self.count().await.counts;
        [count.due, count.delayed, count.running, count.dead]
    }

    async fn find(&self, id: Uuid) -> FindReply {
        self.store.find(id, TIMEOUT).await.unwrap()
    }

    async fn record(&self, id: Uuid) -> JobRecord {
        match self.find(id).await {
            FindReply::Job(record) => *record,
            other => panic!("the call is not stored: {other:?}"),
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
        payload: format!("a call for {group}"),
        delay: Duration::ZERO,
        max_attempts: 5,
        limit: 1_000,
    }
}

fn request(count: usize, lease: Duration) -> LeaseJobsRequest {
    LeaseJobsRequest {
        tokens: (0..count).map(|_| Uuid::new_v4()).collect(),
        lease,
        worker: "worker-1".to_owned(),
        upcoming: LookAhead::Soonest(10),
        worker_id: Uuid::new_v4(),
        last_checked: 0,
        check_limit: 100,
        supported: Vec::new(),
        max_unsupported_time: LONG,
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

fn again(delay: Duration, for_lock: bool) -> JobResult {
    JobResult::Retry {
        delay,
        for_lock,
        cause: "exhausted".to_owned(),
        error: "not yet".to_owned(),
    }
}

fn ids(page: &[JobRecord]) -> Vec<Uuid> {
    page.iter().map(|record| record.id).collect()
}

fn leased_ids(job: &[LeasedJob]) -> Vec<Uuid> {
    job.iter().map(|job| job.id).collect()
}

/// Polls `look` until it returns a value.
async fn soon<T>(what: &str, mut look: impl AsyncFnMut() -> Option<T>) -> T {
    let start = Instant::now();
    loop {
        if let Some(found) = look().await {
            return found;
        }
        assert!(start.elapsed() < TIMEOUT, "not in time: {what}");
        sleep(Duration::from_millis(1)).await;
    }
}

/// Defines all tests for the store of the async function `$fixture`.
macro_rules! conformance {
    ($fixture:path) => {
        $crate::backend::job_store::tests::conformance! { @ $fixture;
            enqueuing: a_leased_call_equals_the_stored_one
                a_repeated_request_stores_a_call_once
                a_leased_call_is_not_stored_again
                a_call_that_has_ended_is_not_stored_again
                a_full_queue_returns_its_number_of_calls
                the_limit_counts_running_calls_but_not_dead_ones
                a_repeated_request_succeeds_when_the_queue_is_full
                namespaces_have_separate_calls
                a_payload_of_a_megabyte_is_stored
                a_withdrawn_call_is_not_stored_by_a_late_request
                a_job_is_withdrawn_unless_it_runs;
            order: calls_of_one_group_run_in_the_order_in_which_they_were_stored
                only_the_first_call_of_a_group_can_be_leased
                different_groups_run_at_the_same_time
                the_oldest_due_call_is_leased_first
                a_group_waits_for_the_next_attempt_of_its_first_call
                a_call_stays_the_first_of_its_group_until_it_has_ended
                groups_differ_by_any_byte
                the_next_call_can_be_leased_when_the_one_before_is_done
                the_next_call_can_be_leased_when_the_one_before_is_dead
                the_next_call_can_be_leased_when_the_one_before_is_cancelled
                the_next_call_can_be_leased_when_the_one_before_has_no_attempt_left
                the_first_try_after_another_call_is_early_and_costs_no_attempt
                cancelling_a_call_in_the_middle_does_not_start_the_next_one
                a_group_keeps_its_order_when_calls_end_at_random;
            leasing: an_empty_store_leases_nothing
                as_many_calls_are_leased_as_there_are_tokens
                the_same_tokens_get_the_same_calls
                a_call_is_not_leased_before_its_time
                an_expired_lease_counts_as_an_attempt_unless_it_is_the_first
                a_lease_that_expires_before_the_start_uses_no_attempt
                an_extended_lease_does_not_expire
                an_ended_lease_is_not_extended
                a_call_whose_workers_stop_each_time_dies
                the_next_poll_is_when_a_lease_expires_or_a_call_is_due
                after_an_expired_lease_a_call_does_not_wait_for_its_lock
                the_calls_of_many_expired_leases_are_all_leased_again;
            results: a_done_call_has_ended
                done_by_a_former_worker_counts_while_the_call_waits
                done_by_a_former_worker_counts_while_another_worker_runs_the_call
                done_by_a_former_worker_counts_when_the_call_is_dead
                a_former_worker_whose_body_did_not_begin_gives_its_attempt_back
                other_results_of_a_former_worker_are_ignored
                a_result_for_an_ended_call_is_ignored
                a_result_with_an_unknown_token_is_ignored
                the_next_attempt_comes_after_its_delay
                a_call_is_dead_after_its_last_attempt
                a_call_that_is_handed_back_keeps_its_time_and_its_attempts
                a_dead_call_has_a_cause_and_an_error
                a_repeated_result_counts_once;
            unsupported: an_unsupported_call_is_shown_to_other_workers_and_leased_by_its_id
                an_unsupported_call_stays_first_and_keeps_its_attempts
                each_unsupported_call_is_shown_once
                a_call_that_is_unsupported_for_too_long_is_dead_when_every_worker_has_checked_it
                an_unsupported_call_is_cancelled
                unsupported_calls_count_as_stored;
            making_due: a_call_whose_lock_may_be_free_can_be_leased_before_its_time
                an_early_call_that_is_handed_back_waits_for_its_time_again
                only_a_call_that_waits_for_its_lock_is_made_due
                only_the_first_call_of_a_group_is_made_due
                a_call_that_does_not_wait_is_not_made_due
                upcoming_calls_are_the_next_ones_that_wait_for_their_locks
                upcoming_calls_are_not_returned_when_enough_are_due
                at_most_the_requested_number_of_upcoming_calls_is_returned
                the_newest_waiting_calls_are_returned_on_request;
            administration: a_waiting_call_is_cancelled
                a_running_call_is_not_cancelled
                cancelling_a_dead_call_deletes_it
                cancelling_an_unknown_call_finds_nothing
                a_repeated_cancellation_has_the_same_result
                a_call_whose_lease_has_expired_is_cancelled
                a_dead_call_that_is_retried_is_the_last_of_its_group
                a_dead_call_that_is_retried_has_all_its_attempts
                only_a_dead_call_is_retried
                dead_calls_are_retried_in_the_order_in_which_they_died
                dead_calls_are_deleted
                at_most_the_requested_number_of_dead_calls_is_swept
                calls_that_died_later_are_not_swept;
            listing: a_call_is_found_in_every_state
                an_end_is_cached
                calls_are_counted_by_state
                the_age_of_the_oldest_due_call_is_returned
                waiting_calls_are_listed_by_their_time
                running_calls_are_listed_with_their_workers
                dead_calls_are_listed_the_latest_first
                a_page_has_at_most_the_requested_length
                later_pages_are_as_complete_as_the_first
                the_page_after_the_last_one_is_empty;
            notifications: a_job_notifies_the_workers
                a_call_that_is_made_due_notifies_the_workers
                a_result_notifies_the_workers_on_request
                a_cancellation_notifies_the_workers_of_the_next_call
                a_call_that_is_retried_notifies_the_workers
                the_end_of_a_call_is_announced
                the_death_of_a_call_is_announced
                a_cancellation_is_announced
                the_death_after_the_last_expired_lease_is_announced;
        }
    };
    (@ $fixture:path; $($group:ident: $($name:ident)+;)+) => {
        mod conformance {
            use super::*;

            $(mod $group {
                use super::*;

                $(#[tokio::test]
                async fn $name() {
                    $crate::backend::job_store::tests::$group::$name($fixture().await).await;
                })+
            })+
        }
    };
}
pub(in crate::backend) use conformance;
