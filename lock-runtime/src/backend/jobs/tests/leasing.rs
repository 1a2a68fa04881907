//! Starting, extending and expiring job leases.

use super::*;
use crate::backend::jobs::{MAX_STALLS, retry_delay};

pub(in crate::backend) async fn empty_store_leases_nothing(fixture: StoreFixture) {
    assert_eq!(fixture.lease(&request(5, LONG)).await, LeasedJobs::default());
}

pub(in crate::backend) async fn one_job_is_leased_per_token(fixture: StoreFixture) {
    for group in ["a", "b", "c"] {
        fixture.due(group).await;
    }
    let request = request(2, LONG);
    let leases = fixture.lease(&request).await;
    let tokens: Vec<Uuid> = leases.leased.iter().map(|job| job.token).collect();
    assert_eq!(tokens, request.tokens);
    assert_eq!(leases.next, Some(Duration::ZERO));
}

pub(in crate::backend) async fn repeated_request_leases_same_jobs(fixture: StoreFixture) {
    for group in ["a", "b"] {
        fixture.due(group).await;
    }
    let request = request(3, LONG);
    let first = fixture.lease(&request).await.leased;
    fixture.due("c").await;
    let second = fixture.lease(&request).await.leased;
    assert_eq!(first.len(), 2);
    // The resent request leases the new job with its unused third token.
    assert_eq!(second.len(), 3);
    for (first, second) in first.iter().zip(&second) {
        assert_eq!((first.id, first.token), (second.id, second.token));
    }
    assert_eq!(fixture.counts().await, [0, 0, 3, 0]);
}

pub(in crate::backend) async fn job_with_expired_lease_counts_as_due(fixture: StoreFixture) {
    fixture.due("with a worker").await;
    fixture.lease_one().await;
    assert_eq!(fixture.count().await.counts.oldest_due, None);
    let id = fixture.due("abandoned").await;
    fixture.abandon(id).await;
    fixture.after(SHORT).await;
    assert_eq!(fixture.counts().await, [1, 0, 1, 0]);
    assert!(fixture.count().await.counts.oldest_due >= Some(SHORT));
    assert_eq!(fixture.record(id).await.state, JobState::Running);
}

pub(in crate::backend) async fn first_two_lease_expiries_use_no_attempt_and_no_delay(fixture: StoreFixture) {
    let id = fixture
        .stored(NewJob {
            delay: LONG,
            ..call("a")
        })
        .await;
    for is_suspect in [false, false, true] {
        let job = fixture.abandon(id).await;
        assert_eq!((job.attempts_made, job.is_suspect()), (0, is_suspect));
    }
    let before = fixture.count().await.now;
    let leases = fixture.lease(&request(1, LONG)).await;
    assert_eq!((leases.leased, leases.dead), (Vec::new(), Vec::new()));
    let record = fixture.record(id).await;
    assert_eq!((record.attempts_made, record.worker), (1, None));
    assert!(record.error.unwrap().contains("worker stopped"));
    let delay = u64::try_from(retry_delay(LONG, 0).as_millis()).unwrap();
    let latest = fixture.count().await.now + delay;
    assert!((before + delay..=latest).contains(&record.at), "{before} {}", record.at);
}

pub(in crate::backend) async fn lease_expiring_before_start_uses_no_attempt(fixture: StoreFixture) {
    let id = fixture.due("a").await;
    fixture.abandon(id).await;
    fixture.abandon(id).await;
    let mut former = fixture.abandon(id).await;
    for _ in 2..MAX_STALLS {
        let job = fixture.lease(&request(1, SHORT)).await.leased.pop().unwrap();
        assert_eq!(job.attempts_made, 1, "only the third lease has used one");
        assert!(!fixture.start(&former, LONG).await);
        former = job;
        fixture.after(SHORT).await;
    }
    assert_eq!(dead_ids(&fixture.lease(&request(1, SHORT)).await), [id]);
    let postponed = JobResult::Postponed {
        delay: LONG,
        error: Some("late".to_owned()),
    };
    assert_eq!(fixture.record(id).await.attempts_made, 1);

    assert!(fixture.store.retry(id, Uuid::new_v4(), TIMEOUT).await.unwrap());
    assert!(!fixture.abandon(id).await.has_stalled());
    fixture.abandon(id).await;
    fixture.abandon(id).await;
    let stalled = fixture.lease(&request(1, SHORT)).await.leased.pop().unwrap();
    fixture.after(SHORT).await;
    fixture.lease_one().await;
    fixture.settle(&stalled, postponed).await;
    assert_eq!(
        fixture.record(id).await.attempts_made,
        1,
        "an attempt was refunded that was never used"
    );
}

pub(in crate::backend) async fn extended_lease_does_not_expire(fixture: StoreFixture) {
    let lease = Duration::from_millis(300);
    let id = fixture.due("a").await;
    let job = fixture.lease(&request(1, lease)).await.leased.pop().unwrap();
    assert!(fixture.extend(&job, LONG).await);
    fixture.after(lease).await;
    assert_eq!(fixture.lease_due(1).await, []);
    assert!(fixture.extend(&job, LONG).await);
    assert_eq!(fixture.record(id).await.state, JobState::Running);
}

pub(in crate::backend) async fn ended_lease_is_not_extended(fixture: StoreFixture) {
    let over = fixture.due("a").await;
    let over = fixture.abandon(over).await;
    fixture.lease_soon().await;
    fixture.due("b").await;
    let done = fixture.lease_one().await;
    fixture.settle(&done, JobResult::Done).await;
    fixture.due("c").await;
    let mine = fixture.lease_one().await;
    let leases = [
        (over.id, over.token),
        (done.id, done.token),
        (mine.id, mine.token),
        (mine.id, done.token),
        (Uuid::new_v4(), Uuid::new_v4()),
    ];
    let kept = fixture.store.extend(&leases, LONG, TIMEOUT).await.unwrap();
    assert_eq!(kept, [false, false, true, false, false]);
    assert!(fixture.store.extend(&[], LONG, TIMEOUT).await.unwrap().is_empty());
}

pub(in crate::backend) async fn job_whose_leases_keep_expiring_becomes_dead_letter(fixture: StoreFixture) {
    // A job whose worker dies gets a minimum number of attempts, even with `max_attempts = 1`.
    for (max_attempts, attempts_made) in [
        (1, MIN_ATTEMPTS_AFTER_DEATHS),
        (MIN_ATTEMPTS_AFTER_DEATHS + 1, MIN_ATTEMPTS_AFTER_DEATHS + 1),
    ] {
        let id = fixture
            .stored(NewJob {
                max_attempts,
                ..call("a")
            })
            .await;
        let last = fixture.abandon_for_good(id).await;
        assert_eq!(last.attempts_made, attempts_made - 1);
        let record = fixture.record(id).await;
        assert_eq!((record.state, record.attempts_made), (JobState::Dead, attempts_made));
        assert_eq!(record.cause.as_deref(), Some("exhausted"));
        assert!(record.error.unwrap().contains("worker stopped"));
    }
}

pub(in crate::backend) async fn next_poll_is_at_lease_expiry_or_due_time(fixture: StoreFixture) {
    let next = async || fixture.lease(&request(1, LONG)).await.next;
    fixture.due("a").await;
    fixture.lease(&request(1, Duration::from_secs(100))).await;
    let lease = next().await.unwrap();
    assert!(
        lease <= Duration::from_secs(100) && lease > Duration::from_secs(80),
        "{lease:?}"
    );
    let delay = Duration::from_secs(50);
    fixture.delayed_by("b", delay).await;
    let due = next().await.unwrap();
    assert!(due <= delay && due > Duration::from_secs(30), "{due:?}");
}

pub(in crate::backend) async fn many_expired_leases_are_all_leased_again(fixture: StoreFixture) {
    for group in 0..80 {
        fixture.due(&group.to_string()).await;
    }
    assert_eq!(fixture.lease(&request(80, SHORT)).await.leased.len(), 80);
    fixture.after(SHORT).await;
    let mut came_back = 0;
    soon("all came back", async || {
        came_back += fixture.lease_due(10).await.len();
        (came_back == 80).then_some(())
    })
    .await;
    assert_eq!(fixture.counts().await, [0, 0, 80, 0]);
}
