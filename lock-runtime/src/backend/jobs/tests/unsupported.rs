//! Jobs that a worker cannot run.

use super::*;
use crate::backend::jobs::DeadJob;
use crate::backend::jobs::{Cancellation, UNSUPPORTED_ERROR, UnsupportedJob};

fn position(calls: &[UnsupportedJob]) -> u64 {
    calls.last().expect("a job is reported").position
}

pub(in crate::backend) async fn unsupported_job_is_reported_and_leased_by_id(fixture: StoreFixture) {
    let id = fixture.unsupported("a").await;
    let before = fixture.count().await.now;
    let record = fixture.record(id).await;
    assert_eq!(record.state, JobState::Unsupported);
    assert!(record.at <= before && record.at + 10_000 > before, "{record:?}");
    assert_eq!(record.cause.as_deref(), Some("unknown function"));
    assert_eq!(record.error.as_deref(), Some("never heard of it"));

    let leases = fixture.lease(&request(1, LONG)).await;
    assert_eq!(leases.leased, [], "a worker leased it without requesting it");
    let [reported] = leases.unsupported.as_slice() else {
        panic!("{leases:?}")
    };
    assert_eq!((reported.id, reported.payload.as_str()), (id, "a job for a"));

    // The requested unsupported job is leased before this due job.
    fixture.due("b").await;
    let supported = vec![Uuid::new_v4(), id];
    let leases = fixture
        .lease(&LeaseJobsRequest {
            supported,
            ..request(1, LONG)
        })
        .await;
    assert_eq!(leased_ids(&leases.leased), [id]);
    assert_eq!(
        (leases.leased[0].attempts_made, leases.leased[0].group.as_str()),
        (0, "a")
    );
    let record = fixture.record(id).await;
    assert_eq!((record.state, record.cause), (JobState::Running, None));
    // Another worker requests the same job.
    let supported = vec![id];
    let late = fixture
        .lease(&LeaseJobsRequest {
            supported,
            ..request(0, LONG)
        })
        .await;
    assert_eq!((late.leased, late.unsupported), (Vec::new(), Vec::new()));
}

pub(in crate::backend) async fn unsupported_job_stays_first_and_keeps_attempts(fixture: StoreFixture) {
    let first = fixture.due("a").await;
    let second = fixture.due("a").await;
    for _ in 0..10 {
        let supported = vec![first];
        let leases = fixture
            .lease(&LeaseJobsRequest {
                supported,
                ..request(2, LONG)
            })
            .await;
        assert_eq!(leased_ids(&leases.leased), [first]);
        assert_eq!(fixture.settle(&leases.leased[0], unknown()).await, SettleReply::Settled);
        assert_ne!(
            fixture.settle(&leases.leased[0], unknown()).await,
            SettleReply::Exhausted
        );
    }
    assert_eq!(fixture.record(first).await.attempts_made, 0);
    assert_eq!(fixture.lease_due(2).await, [], "a later job has overtaken it");
    let supported = vec![first];
    let leases = fixture
        .lease(&LeaseJobsRequest {
            supported,
            ..request(2, LONG)
        })
        .await;
    fixture.settle(&leases.leased[0], JobResult::Done).await;
    assert_eq!(fixture.lease_one().await.id, second);
}

pub(in crate::backend) async fn each_unsupported_job_is_reported_once(fixture: StoreFixture) {
    let mut calls = Vec::new();
    for group in 0..5 {
        calls.push(fixture.unsupported(&group.to_string()).await);
    }
    let mut request = LeaseJobsRequest {
        check_limit: 2,
        ..request(1, LONG)
    };
    let mut reported = Vec::new();
    for expected in [2, 2, 1, 0] {
        let leases = fixture.lease(&request).await;
        assert_eq!(leases.unsupported.len(), expected);
        if let Some(last) = leases.unsupported.last() {
            request.last_checked = last.position;
        }
        reported.extend(leases.unsupported.iter().map(|call| call.id));
    }
    assert_eq!(reported, calls);
    // A job that becomes unsupported again gets a new position.
    let supported = vec![calls[4]];
    let leases = fixture
        .lease(&LeaseJobsRequest {
            supported,
            ..request.clone()
        })
        .await;
    assert_eq!(fixture.settle(&leases.leased[0], unknown()).await, SettleReply::Settled);
    let again = fixture.lease(&request).await.unsupported;
    assert_eq!(again.iter().map(|call| call.id).collect::<Vec<_>>(), [calls[4]]);
}

pub(in crate::backend) async fn unsupported_job_expires_only_after_all_workers_checked_it(fixture: StoreFixture) {
    let id = fixture.unsupported("a").await;
    let next = fixture.due("a").await;
    fixture.after(SHORT).await;
    let mut old = request(1, LONG);
    let checked = position(&fixture.lease(&old).await.unsupported);
    old.last_checked = checked;
    // This worker has not checked the job yet, because it had no free slot.
    let mut busy = request(0, LONG);
    busy.check_limit = 0;
    fixture.lease(&busy).await;

    old.max_unsupported_time = SHORT;
    assert!(fixture.lease(&old).await.dead.is_empty());
    busy.last_checked = checked;
    assert!(fixture.lease(&busy).await.dead.is_empty(), "it has an hour");
    let JobRecord { group, payload, .. } = fixture.record(id).await;
    assert_eq!(fixture.lease(&old).await.dead, [DeadJob { id, group, payload }]);
    let record = fixture.record(id).await;
    assert_eq!((record.state, record.attempts_made), (JobState::Dead, 0));
    assert_eq!(record.cause.as_deref(), Some("unknown function"));
    assert_eq!(record.error, Some(format!("{UNSUPPORTED_ERROR}never heard of it")));
    assert_eq!(fixture.lease_soon().await.id, next);
    // A retried dead letter is no longer marked as unsupported.
    assert!(fixture.store.retry(id, Uuid::new_v4(), TIMEOUT).await.unwrap());
    assert_eq!(fixture.record(id).await.cause, None);
}

pub(in crate::backend) async fn unsupported_job_is_cancelled(fixture: StoreFixture) {
    let id = fixture.unsupported("a").await;
    let next = fixture.due("a").await;
    assert_eq!(
        fixture.store.cancel(id, TIMEOUT).await.unwrap(),
        Cancellation::Cancelled
    );
    assert_eq!(fixture.find(id).await, FindReply::Cancelled);
    assert_eq!(fixture.lease(&request(0, LONG)).await.unsupported, []);
    assert_eq!(fixture.lease_one().await.id, next);
}

pub(in crate::backend) async fn unsupported_jobs_count_toward_limit(fixture: StoreFixture) {
    fixture.unsupported("a").await;
    fixture.unsupported("b").await;
    let count = fixture.count().await.counts;
    assert_eq!((count.unsupported, count.due, count.running), (2, 0, 0));
    let full = NewJob { limit: 2, ..call("c") };
    assert_eq!(fixture.store(&full).await, Enqueued::Full(2));
}

pub(in crate::backend) async fn absent_worker_is_forgotten_when_job_may_wait_no_longer(fixture: StoreFixture) {
    fixture.unsupported("a").await;
    let impatient = || LeaseJobsRequest {
        max_unsupported_time: SHORT,
        ..request(0, LONG)
    };
    let last_checked = position(&fixture.lease(&impatient()).await.unsupported);
    fixture.after(SHORT).await;
    let other = LeaseJobsRequest {
        last_checked,
        ..impatient()
    };
    assert_eq!(fixture.lease(&other).await.dead.len(), 1);
}
