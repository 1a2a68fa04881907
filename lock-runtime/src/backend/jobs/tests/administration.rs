//! Cancelling jobs and retrying dead ones.

use super::*;
use crate::backend::jobs::{Cancellation, DeadJobAction};

impl StoreFixture {
    async fn cancel(&self, id: Uuid) -> Cancellation {
        self.store.cancel(id, TIMEOUT).await.unwrap()
    }

    async fn retry(&self, id: Uuid) -> bool {
        self.store.retry(id, Uuid::new_v4(), TIMEOUT).await.unwrap()
    }

    pub(super) async fn sweep(&self, limit: u32, sweep: DeadJobAction) -> u64 {
        let now = self.count().await.now;
        self.store.sweep_dead(now, limit, sweep, TIMEOUT).await.unwrap()
    }
}

pub(in crate::backend) async fn waiting_job_is_cancelled(fixture: StoreFixture) {
    let ids = [
        fixture.due("a").await,
        fixture.due("a").await,
        fixture.retrying("b").await,
    ];
    for id in ids {
        assert_eq!(fixture.cancel(id).await, Cancellation::Cancelled);
        assert_eq!(fixture.find(id).await, FindReply::Cancelled);
    }
    assert_eq!(fixture.lease(&request(5, LONG)).await, LeasedJobs::default());
    assert_eq!(fixture.counts().await, [0; 4]);
}

pub(in crate::backend) async fn running_job_is_not_cancelled(fixture: StoreFixture) {
    let id = fixture.due("a").await;
    let job = fixture.lease_one().await;
    assert_eq!(fixture.cancel(id).await, Cancellation::Running);
    assert!(fixture.extend(&job, LONG).await);
    assert_eq!(fixture.settle(&job, JobResult::Done).await, SettleReply::Settled);
}

pub(in crate::backend) async fn cancelling_dead_letter_deletes_it(fixture: StoreFixture) {
    let id = fixture.dead("a").await;
    assert_eq!(fixture.cancel(id).await, Cancellation::Cancelled);
    assert_eq!(fixture.find(id).await, FindReply::Cancelled);
    assert_eq!(fixture.counts().await, [0; 4]);
}

pub(in crate::backend) async fn cancelling_unknown_or_finished_job_finds_nothing(fixture: StoreFixture) {
    assert_eq!(fixture.cancel(Uuid::new_v4()).await, Cancellation::NotFound);
    let id = fixture.due("a").await;
    fixture.settle(&fixture.lease_one().await, JobResult::Done).await;
    assert_eq!(fixture.cancel(id).await, Cancellation::NotFound);
    assert_eq!(fixture.find(id).await, FindReply::Done);
}

pub(in crate::backend) async fn cancellation_is_idempotent(fixture: StoreFixture) {
    let id = fixture.due("a").await;
    assert_eq!(fixture.cancel(id).await, Cancellation::Cancelled);
    assert_eq!(fixture.cancel(id).await, Cancellation::Cancelled);
}

pub(in crate::backend) async fn job_with_expired_lease_is_cancelled(fixture: StoreFixture) {
    let id = fixture.due("a").await;
    let former = fixture.abandon(id).await;
    fixture.lease(&request(0, LONG)).await;
    assert_eq!(fixture.cancel(id).await, Cancellation::Cancelled);
    // The body may have finished in the meantime, but the job stays cancelled.
    assert_eq!(fixture.settle(&former, JobResult::Done).await, SettleReply::NotLeased);
    assert_eq!(fixture.find(id).await, FindReply::Cancelled);
}

pub(in crate::backend) async fn retried_dead_letter_goes_last_in_its_group(fixture: StoreFixture) {
    let first = fixture.dead("a").await;
    let second = fixture.due("a").await;
    assert!(fixture.retry(first).await);
    let job = fixture.lease_due(5).await;
    assert_eq!(leased_ids(&job), [second]);
    fixture.settle(&job[0], JobResult::Done).await;
    assert_eq!(fixture.lease_one().await.id, first);
}

pub(in crate::backend) async fn retried_dead_letter_gets_all_attempts_back(fixture: StoreFixture) {
    let new = NewJob {
        max_attempts: 2,
        delay: Duration::from_millis(1),
        ..call("a")
    };
    let id = fixture.stored(new).await;
    for settled in [SettleReply::Settled, SettleReply::Exhausted] {
        let job = fixture.lease_soon().await;
        assert_eq!(fixture.settle(&job, again(Duration::ZERO)).await, settled);
    }
    let stored = fixture.record(id).await.stored;
    assert!(fixture.retry(id).await);
    let record = fixture.record(id).await;
    assert_eq!(
        (record.state, record.attempts_made, record.max_attempts),
        (JobState::Due, 0, 2)
    );
    assert_eq!((record.cause, record.error, record.worker), (None, None, None));
    assert_eq!(record.stored, stored);
    let job = fixture.lease_one().await;
    assert_eq!((job.id, job.attempts_made), (id, 0));
    assert_eq!(job.payload, "a job for a");
    assert_eq!(fixture.counts().await, [0, 0, 1, 0]);
}

pub(in crate::backend) async fn retry_ends_backoff_and_keeps_place_and_attempts(fixture: StoreFixture) {
    let id = fixture.due("a").await;
    let behind = fixture.due("a").await;
    fixture.settle(&fixture.lease_one().await, again(LONG)).await;
    assert!(!fixture.retry(behind).await);
    assert!(fixture.retry(id).await);
    assert_eq!(fixture.counts().await, [2, 0, 0, 0]);
    assert_eq!(fixture.record(id).await.error.as_deref(), Some("not yet"));
    let leased = fixture.lease_due(5).await;
    assert_eq!((leased_ids(&leased), leased[0].attempts_made), (vec![id], 1));
}

pub(in crate::backend) async fn due_running_or_scheduled_job_is_not_retried(fixture: StoreFixture) {
    let due = DueTime {
        after_ms: 3_600_000,
        at_ms: 0,
    };
    let scheduled = fixture.stored(NewJob { due, ..call("b") }).await;
    assert!(!fixture.retry(scheduled).await);
    let dead = fixture.dead("a").await;
    assert!(fixture.retry(dead).await);
    assert!(!fixture.retry(dead).await, "it waits");
    fixture.lease_one().await;
    assert!(!fixture.retry(dead).await, "it runs");
    assert!(!fixture.retry(Uuid::new_v4()).await);
    assert_eq!(fixture.counts().await, [0, 0, 1, 0]);
}

pub(in crate::backend) async fn dead_letters_are_retried_in_order_of_death(fixture: StoreFixture) {
    let mut dead = Vec::new();
    for _ in 0..5 {
        dead.push(fixture.dead("a").await);
    }
    assert_eq!(fixture.sweep(3, DeadJobAction::Retry).await, 3);
    assert_eq!(fixture.sweep(3, DeadJobAction::Retry).await, 2);
    assert_eq!(fixture.sweep(3, DeadJobAction::Retry).await, 0);
    for id in dead {
        let job = fixture.lease_one().await;
        assert_eq!(job.id, id);
        fixture.settle(&job, JobResult::Done).await;
    }
}

pub(in crate::backend) async fn purge_deletes_only_dead_letters(fixture: StoreFixture) {
    let ids = [fixture.dead("a").await, fixture.dead("b").await];
    fixture.due("a").await;
    assert_eq!(fixture.sweep(10, DeadJobAction::Forget).await, 2);
    assert_eq!(fixture.sweep(10, DeadJobAction::Forget).await, 0);
    for id in ids {
        assert_eq!(fixture.find(id).await, FindReply::Cancelled);
    }
    assert_eq!(fixture.counts().await, [1, 0, 0, 0]);
}

pub(in crate::backend) async fn sweep_respects_limit(fixture: StoreFixture) {
    let mut dead = Vec::new();
    for group in ["a", "b", "c"] {
        dead.push(fixture.dead(group).await);
        fixture.after(Duration::from_millis(1)).await;
    }
    assert_eq!(fixture.sweep(2, DeadJobAction::Forget).await, 2);
    assert_eq!(fixture.ids(JobState::Dead).await, dead[2..]);
}

pub(in crate::backend) async fn sweep_skips_dead_letters_after_cutoff(fixture: StoreFixture) {
    let early = fixture.dead("a").await;
    let until = fixture.count().await.now;
    fixture.after(Duration::from_millis(1)).await;
    let late = fixture.dead("b").await;
    for sweep in [DeadJobAction::Retry, DeadJobAction::Forget] {
        fixture.store.sweep_dead(until, 10, sweep, TIMEOUT).await.unwrap();
    }
    assert_eq!(fixture.ids(JobState::Dead).await, [late]);
    assert_eq!(fixture.record(early).await.state, JobState::Due);
    assert_eq!(
        fixture
            .store
            .sweep_dead(0, 10, DeadJobAction::Forget, TIMEOUT)
            .await
            .unwrap(),
        0
    );
}
