//! Enqueuing jobs.

use super::*;

pub(in crate::backend) async fn leased_job_equals_enqueued_job(fixture: StoreFixture) {
    let new = NewJob {
        group: "order:42".to_owned(),
        payload: "{\"a\":\"\u{0}\u{7f}ä🦀 \\\" \n</>{}\"}".to_owned(),
        delay: Duration::from_millis(7),
        max_attempts: 3,
        ..call("")
    };
    fixture.store(&new).await;
    tokio::time::sleep(Duration::from_millis(10)).await;
    let job = fixture.lease_soon().await;
    assert_eq!(job.id, new.id);
    assert_eq!(job.group, new.group);
    assert_eq!(job.payload, new.payload);
    assert_eq!(job.delay, new.delay);
    assert_eq!((job.attempts_made, job.max_attempts), (0, 3));
    assert!(!job.age.is_zero() && job.age < LONG, "{:?}", job.age);
}

pub(in crate::backend) async fn repeated_enqueue_stores_job_once(fixture: StoreFixture) {
    let new = call("a");
    for _ in 0..3 {
        assert_eq!(fixture.store(&new).await, Enqueued::Stored);
    }
    assert_eq!(fixture.counts().await, [1, 0, 0, 0]);
    assert_eq!(fixture.lease_due(5).await.len(), 1);
}

pub(in crate::backend) async fn repeated_enqueue_leaves_leased_job_unchanged(fixture: StoreFixture) {
    let new = call("a");
    fixture.store(&new).await;
    let job = fixture.lease_one().await;
    assert_eq!(fixture.store(&new).await, Enqueued::Stored);
    assert_eq!(fixture.counts().await, [0, 0, 1, 0]);
    assert_eq!(fixture.settle(&job, JobResult::Done).await, SettleReply::Settled);
}

pub(in crate::backend) async fn repeated_enqueue_does_not_revive_ended_job(fixture: StoreFixture) {
    let done = call("a");
    let cancelled = call("b");
    fixture.store(&done).await;
    fixture.settle(&fixture.lease_one().await, JobResult::Done).await;
    fixture.store(&cancelled).await;
    fixture.store.cancel(cancelled.id, TIMEOUT).await.unwrap();
    for ended in [done, cancelled] {
        assert_eq!(fixture.store(&ended).await, Enqueued::Stored);
    }
    assert_eq!(fixture.counts().await, [0; 4]);
    assert_eq!(fixture.lease_due(5).await, []);
}

pub(in crate::backend) async fn full_queue_reports_its_length(fixture: StoreFixture) {
    let new = |group: &str| NewJob {
        limit: 2,
        ..call(group)
    };
    assert_eq!(fixture.store(&new("a")).await, Enqueued::Stored);
    assert_eq!(fixture.store(&new("b")).await, Enqueued::Stored);
    assert_eq!(fixture.store(&new("c")).await, Enqueued::Full(2));
    assert_eq!(fixture.counts().await, [2, 0, 0, 0]);
}

pub(in crate::backend) async fn limit_counts_running_jobs_but_not_dead_letters(fixture: StoreFixture) {
    let new = |group: &str| NewJob {
        limit: 1,
        ..call(group)
    };
    assert_eq!(fixture.store(&new("a")).await, Enqueued::Stored);
    let job = fixture.lease_one().await;
    assert_eq!(fixture.store(&new("b")).await, Enqueued::Full(1));
    fixture.settle(&job, dead("failed", "no luck")).await;
    assert_eq!(fixture.store(&new("b")).await, Enqueued::Stored);
}

pub(in crate::backend) async fn repeated_enqueue_succeeds_when_queue_is_full(fixture: StoreFixture) {
    let new = NewJob { limit: 1, ..call("a") };
    assert_eq!(fixture.store(&new).await, Enqueued::Stored);
    assert_eq!(fixture.store(&new).await, Enqueued::Stored);
}

pub(in crate::backend) async fn namespaces_have_separate_jobs(fixture: StoreFixture) {
    for namespace in ["", "shop", "shop:a", "{shop:}", "shop:}", "%7Bshop:%7D", "Shop:"] {
        let other = fixture.other(namespace);
        other.enqueue(&[call(namespace)], TIMEOUT).await.unwrap();
        assert_eq!(other.count(TIMEOUT).await.unwrap().counts.due, 1, "{namespace:?}");
        assert_ne!(other.channel(), fixture.store.channel(), "{namespace:?}");
    }
    assert_eq!(fixture.counts().await, [0; 4]);
    let same = fixture.other("shop:");
    same.enqueue(&[call("a")], TIMEOUT).await.unwrap();
    assert_eq!(fixture.counts().await, [1, 0, 0, 0]);
}

pub(in crate::backend) async fn megabyte_payload_is_stored(fixture: StoreFixture) {
    let payload = "0123456789abcdef".repeat(65_536);
    for group in ["a", "b", "c"] {
        let payload = payload.clone();
        fixture.stored(NewJob { payload, ..call(group) }).await;
    }
    assert_eq!(fixture.lease_one().await.payload, payload);
    assert!(
        fixture
            .list(JobState::Due, 0, 2)
            .await
            .iter()
            .all(|record| record.payload == payload)
    );
}

pub(in crate::backend) async fn late_enqueue_does_not_revive_withdrawn_job(fixture: StoreFixture) {
    let late = call("a");
    fixture.store.withdraw(&[late.id], TIMEOUT).await.unwrap();
    fixture.store.withdraw(&[late.id], TIMEOUT).await.unwrap();
    assert_eq!(fixture.store(&late).await, Enqueued::Stored);
    assert_eq!(fixture.counts().await, [0; 4]);
    assert_eq!(fixture.find(late.id).await, FindReply::Cancelled);
}

pub(in crate::backend) async fn job_is_withdrawn_unless_running(fixture: StoreFixture) {
    let waiting = fixture.retrying("a").await;
    fixture.store.withdraw(&[waiting], TIMEOUT).await.unwrap();
    assert_eq!(fixture.find(waiting).await, FindReply::Cancelled);
    let running = fixture.due("b").await;
    let job = fixture.lease_one().await;
    fixture.store.withdraw(&[running], TIMEOUT).await.unwrap();
    assert_eq!(fixture.settle(&job, JobResult::Done).await, SettleReply::Settled);
    fixture.store.withdraw(&[running], TIMEOUT).await.unwrap();
    assert_eq!(fixture.find(running).await, FindReply::Done);
}
