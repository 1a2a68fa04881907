//! Notifications to workers, and to callers that wait for a job to end.

use tokio::time::timeout;

use super::*;
use crate::backend::jobs::{Cancellation, DeadJobAction};
use crate::backend::{SubscribeTo, Subscription};

impl StoreFixture {
    /// Returns an active subscription.
    async fn subscribe(&self, channel: &str) -> Box<dyn Subscription> {
        let mut subscription = self.backend.subscribe(SubscribeTo::Jobs(channel));
        timeout(TIMEOUT, subscription.ready())
            .await
            .expect("the subscription begins");
        subscription
    }

    async fn subscribe_jobs(&self) -> Box<dyn Subscription> {
        self.subscribe(self.store.channel()).await
    }

    async fn subscribe_end(&self, id: Uuid) -> Box<dyn Subscription> {
        self.subscribe(&self.store.channel_of(id)).await
    }
}

async fn expect_message(mut subscription: Box<dyn Subscription>) {
    timeout(TIMEOUT, subscription.notified())
        .await
        .expect("a message arrives");
}

pub(in crate::backend) async fn enqueue_notifies_workers(fixture: StoreFixture) {
    let subscription = fixture.subscribe_jobs().await;
    fixture.due("a").await;
    expect_message(subscription).await;
}

pub(in crate::backend) async fn result_notifies_workers(fixture: StoreFixture) {
    fixture.due("a").await;
    fixture.due("a").await;
    for result in [JobResult::HandedBack, again(Duration::ZERO), JobResult::Done] {
        let job = fixture.lease_soon().await;
        let subscription = fixture.subscribe_jobs().await;
        fixture.settle(&job, result).await;
        expect_message(subscription).await;
    }
    fixture.due("a").await;
    let job = fixture.lease_one().await;
    let subscription = fixture.subscribe_jobs().await;
    fixture.settle(&job, dead("failed", "no luck")).await;
    expect_message(subscription).await;
}

pub(in crate::backend) async fn cancellation_notifies_workers_of_next_job(fixture: StoreFixture) {
    let first = fixture.retrying("a").await;
    fixture.due("a").await;
    let subscription = fixture.subscribe_jobs().await;
    assert_eq!(
        fixture.store.cancel(first, TIMEOUT).await.unwrap(),
        Cancellation::Cancelled
    );
    expect_message(subscription).await;
}

pub(in crate::backend) async fn retry_notifies_workers(fixture: StoreFixture) {
    let id = fixture.dead("a").await;
    let subscription = fixture.subscribe_jobs().await;
    assert!(fixture.store.retry(id, Uuid::new_v4(), TIMEOUT).await.unwrap());
    expect_message(subscription).await;
}

/// No worker polls here, so none can pass a wake-up on.
pub(in crate::backend) async fn retry_of_all_dead_letters_wakes_a_worker_for_each(fixture: StoreFixture) {
    for group in ["a", "b", "c"] {
        fixture.dead(group).await;
    }
    let retry = async { assert_eq!(fixture.sweep(10, DeadJobAction::Retry).await, 3) };
    expect_three_workers_woken(&fixture, retry).await;
}

pub(in crate::backend) async fn batch_wakes_a_worker_for_each_group(fixture: StoreFixture) {
    expect_three_workers_woken(&fixture, fixture.stored_all(&["a", "b", "c"].map(call))).await;
}

async fn expect_three_workers_woken(fixture: &StoreFixture, change: impl Future) {
    let mut workers = Vec::new();
    for _ in 0..3 {
        let poll = LeaseJobsRequest {
            idle_for: Some(LONG),
            watch_interval: Some(LONG),
            ..request(1, LONG)
        };
        let own = fixture.subscribe(&fixture.store.channel_of(poll.worker_id)).await;
        workers.push((own, fixture.subscribe_jobs().await));
        fixture.lease(&poll).await;
    }
    change.await;
    for (own, all) in workers {
        tokio::select! {
            () = expect_message(own) => {}
            () = expect_message(all) => {}
        }
    }
}

pub(in crate::backend) async fn success_notifies_waiters(fixture: StoreFixture) {
    let id = fixture.due("a").await;
    let subscription = fixture.subscribe_end(id).await;
    fixture.settle(&fixture.lease_one().await, JobResult::Done).await;
    expect_message(subscription).await;
}

pub(in crate::backend) async fn dead_letter_notifies_waiters(fixture: StoreFixture) {
    let id = fixture.due("a").await;
    let subscription = fixture.subscribe_end(id).await;
    fixture
        .settle(&fixture.lease_one().await, dead("failed", "no luck"))
        .await;
    expect_message(subscription).await;
}

pub(in crate::backend) async fn cancellation_notifies_waiters(fixture: StoreFixture) {
    let id = fixture.due("a").await;
    let subscription = fixture.subscribe_end(id).await;
    fixture.store.cancel(id, TIMEOUT).await.unwrap();
    expect_message(subscription).await;
}

pub(in crate::backend) async fn job_dying_of_expired_leases_notifies_waiters(fixture: StoreFixture) {
    let max_attempts = 1;
    let id = fixture
        .stored(NewJob {
            max_attempts,
            ..call("a")
        })
        .await;
    let subscription = fixture.subscribe_end(id).await;
    fixture.abandon_for_good(id).await;
    expect_message(subscription).await;
}

pub(in crate::backend) async fn earliest_scheduled_job_notifies_workers(fixture: StoreFixture) {
    for delay in [2 * LONG, LONG] {
        let subscription = fixture.subscribe_jobs().await;
        fixture.stored(scheduling::after("a", delay)).await;
        expect_message(subscription).await;
    }
}
