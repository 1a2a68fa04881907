//! Leased jobs that wait for their locks.

use super::*;
use crate::backend::jobs::Cancellation;

async fn parked(fixture: &StoreFixture, lease: Duration) -> LeasedJob {
    fixture.due("a").await;
    let job = fixture.lease_one().await;
    assert!(fixture.park(&job, lease).await);
    job
}

pub(in crate::backend) async fn parked_job_is_due_but_not_leased_again(fixture: StoreFixture) {
    let id = fixture.due("a").await;
    fixture.due("a").await;
    let poll = request(1, LONG);
    let job = fixture.lease(&poll).await.leased.remove(0);
    for _ in 0..2 {
        assert!(fixture.park(&job, SHORT).await);
    }
    assert!(fixture.extend(&job, LONG).await);
    fixture.after(SHORT).await;
    assert_eq!(fixture.lease_due(5).await, []);
    assert_eq!(fixture.lease(&poll).await.leased, []);
    assert_eq!(fixture.counts().await, [2, 0, 0, 0]);
    assert_eq!(fixture.record(id).await.worker, None);
}

pub(in crate::backend) async fn late_park_does_not_let_started_job_be_cancelled(fixture: StoreFixture) {
    let job = parked(&fixture, LONG).await;
    assert!(fixture.start(&job, LONG).await);
    assert!(!fixture.park(&job, LONG).await);
    assert_eq!(
        fixture.store.cancel(job.id, TIMEOUT).await.unwrap(),
        Cancellation::Running
    );
    assert_eq!(fixture.record(job.id).await.worker.as_deref(), Some("worker-1"));
    assert_eq!(fixture.settle(&job, JobResult::Done).await, SettleReply::Settled);
    assert_eq!(fixture.counts().await, [0; 4]);
}

pub(in crate::backend) async fn cancelled_parked_job_does_not_start(fixture: StoreFixture) {
    let job = parked(&fixture, LONG).await;
    let next = fixture.due("a").await;
    assert_eq!(
        fixture.store.cancel(job.id, TIMEOUT).await.unwrap(),
        Cancellation::Cancelled
    );
    assert!(!fixture.extend(&job, LONG).await && !fixture.start(&job, LONG).await);
    assert_eq!(fixture.lease_one().await.id, next);
}

pub(in crate::backend) async fn expiry_costs_parked_job_nothing(fixture: StoreFixture) {
    let former = parked(&fixture, SHORT).await;
    let job = fixture.lease_soon().await;
    assert_eq!((job.id, job.attempts_made, job.has_stalled()), (former.id, 0, false));
    assert!(!fixture.park(&former, LONG).await && !fixture.start(&former, LONG).await);
    assert_eq!(fixture.record(job.id).await.error, None);
}

pub(in crate::backend) async fn missed_slots_are_counted_until_another_result(fixture: StoreFixture) {
    let mut job = parked(&fixture, LONG).await;
    for (result, missed) in [
        (JobResult::NoSlot, 1),
        (JobResult::NoSlot, 2),
        (again(Duration::ZERO), 0),
    ] {
        assert_eq!(fixture.settle(&job, result.clone()).await, SettleReply::Settled);
        fixture.settle(&job, result).await;
        job = fixture.lease_soon().await;
        assert_eq!(job.missed_slots, missed);
    }
}
