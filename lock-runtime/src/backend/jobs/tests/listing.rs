//! Finding, counting and listing jobs.

use super::*;

pub(in crate::backend) async fn job_is_found_in_every_state(fixture: StoreFixture) {
    let before = fixture.count().await.now;
    let retrying = fixture.retrying("b:\u{0}ä").await;
    let record = fixture.record(retrying).await;
    assert!((before..=fixture.count().await.now).contains(&record.stored));
    let expected = JobRecord {
        id: retrying,
        state: JobState::Retrying,
        group: "b:\u{0}ä".to_owned(),
        payload: "a job for b:\u{0}ä".to_owned(),
        stored: record.stored,
        at: record.at,
        attempts_made: 0,
        max_attempts: 5,
        delay: Duration::ZERO,
        worker: None,
        cause: None,
        error: None,
    };
    assert_eq!(record, expected);
    assert!(Duration::from_millis(record.at - record.stored) >= LONG);

    let id = fixture.due("a").await;
    let due = fixture.record(id).await;
    assert_eq!((due.state, due.at), (JobState::Due, due.stored));

    let job = fixture.lease_one().await;
    let running = fixture.record(id).await;
    assert_eq!(running.state, JobState::Running);
    assert_eq!(running.worker.as_deref(), Some("worker-1"));
    assert!(running.at > before + u64::try_from(LONG.as_millis()).unwrap() / 2);

    fixture.settle(&job, dead("failed", "no luck")).await;
    assert_eq!(fixture.record(id).await.state, JobState::Dead);
    assert_eq!(fixture.find(Uuid::new_v4()).await, FindReply::Nothing);
}

pub(in crate::backend) async fn outcome_of_ended_job_is_remembered(fixture: StoreFixture) {
    let done = fixture.due("a").await;
    fixture.settle(&fixture.lease_one().await, JobResult::Done).await;
    let cancelled = fixture.due("a").await;
    fixture.store.cancel(cancelled, TIMEOUT).await.unwrap();
    for group in 0..50 {
        fixture.due(&group.to_string()).await;
        fixture.settle(&fixture.lease_one().await, JobResult::Done).await;
    }
    assert_eq!(fixture.find(done).await, FindReply::Done);
    assert_eq!(fixture.find(cancelled).await, FindReply::Cancelled);
}

pub(in crate::backend) async fn jobs_are_counted_by_state(fixture: StoreFixture) {
    assert_eq!(fixture.counts().await, [0; 4]);
    for group in 0..10 {
        fixture.dead(&group.to_string()).await;
    }
    for group in 0..4 {
        fixture.due(&group.to_string()).await;
    }
    assert_eq!(fixture.lease_due(4).await.len(), 4);
    for group in ["c", "d"] {
        fixture.due("a").await;
        fixture.retrying(group).await;
    }
    fixture.retrying("b").await;
    assert_eq!(fixture.counts().await, [2, 3, 4, 10]);
}

pub(in crate::backend) async fn counts_include_age_of_oldest_due_job(fixture: StoreFixture) {
    fixture.retrying("a").await;
    assert_eq!(fixture.count().await.counts.oldest_due, None);
    fixture.due("b").await;
    fixture.after(SHORT).await;
    fixture.due("c").await;
    let oldest = fixture.count().await.counts.oldest_due.unwrap();
    assert!(oldest >= SHORT && oldest < LONG / 2, "{oldest:?}");
    assert_eq!(fixture.lease_one().await.group, "b");
    assert!(fixture.count().await.counts.oldest_due.is_some());
    assert_eq!(fixture.lease_one().await.group, "c");
    assert_eq!(fixture.count().await.counts.oldest_due, None);
}

pub(in crate::backend) async fn waiting_jobs_are_listed_by_due_time(fixture: StoreFixture) {
    let retrying = async |group: &str, seconds: u64| {
        let delay = Duration::from_secs(seconds);
        fixture.delayed_by(group, delay).await
    };
    let last = retrying("a", 300).await;
    let first = retrying("d", 100).await;
    let middle = retrying("b", 200).await;
    let mut due = Vec::new();
    for group in ["c", "a", "b"] {
        due.push(fixture.due(group).await);
        fixture.after(Duration::from_millis(1)).await;
    }
    assert_eq!(fixture.ids(JobState::Retrying).await, [first, middle, last]);
    assert_eq!(fixture.ids(JobState::Due).await, due);
    let page = fixture.list(JobState::Due, 0, 10).await;
    for record in &page {
        assert_eq!(record, &fixture.record(record.id).await);
    }
}

pub(in crate::backend) async fn running_jobs_are_listed_with_their_workers(fixture: StoreFixture) {
    let ids = [fixture.due("a").await, fixture.due("b").await];
    let mut later = request(1, LONG * 2);
    later.worker = "worker-2".to_owned();
    fixture.after(Duration::from_millis(1)).await;
    let later = fixture.lease(&later).await.leased[0].id;
    fixture.lease_one().await;
    let page = fixture.list(JobState::Running, 0, 10).await;
    let workers: Vec<_> = page.iter().map(|record| record.worker.as_deref().unwrap()).collect();
    assert_eq!(workers, ["worker-1", "worker-2"]);
    assert_eq!(page[1].id, later);
    assert!(ids.contains(&page[0].id));
    for record in &page {
        assert_eq!(record, &fixture.record(record.id).await);
    }
}

pub(in crate::backend) async fn dead_letters_are_listed_latest_first(fixture: StoreFixture) {
    let mut dead = Vec::new();
    for group in ["a", "b", "c", "d"] {
        dead.push(fixture.dead(group).await);
        fixture.after(Duration::from_millis(1)).await;
    }
    dead.reverse();
    assert_eq!(fixture.ids(JobState::Dead).await, dead);
    assert_eq!(ids(&fixture.list(JobState::Dead, 1, 2).await), dead[1..3]);
    assert_eq!(ids(&fixture.list(JobState::Dead, 3, 2).await), dead[3..]);
    for record in &fixture.list(JobState::Dead, 0, 10).await {
        assert_eq!(record, &fixture.record(record.id).await);
    }
}

/// Creates many jobs in `state` and returns how many.
async fn many(fixture: &StoreFixture, state: JobState) -> usize {
    for group in 0..25 {
        let group = &format!("{state:?} {group}");
        match state {
            JobState::Scheduled => drop(fixture.stored(scheduling::after(group, LONG)).await),
            JobState::Due => drop(fixture.due(group).await),
            JobState::Retrying => drop(fixture.retrying(group).await),
            JobState::Dead => drop(fixture.dead(group).await),
            JobState::Running => {
                fixture.due(group).await;
                fixture.lease_one().await;
            }
            JobState::Unsupported => drop(fixture.unsupported(group).await),
        }
    }
    25
}

const STATES: [JobState; 6] = [
    JobState::Scheduled,
    JobState::Running,
    JobState::Unsupported,
    JobState::Dead,
    JobState::Retrying,
    JobState::Due,
];

pub(in crate::backend) async fn page_respects_limit(fixture: StoreFixture) {
    for state in STATES {
        many(&fixture, state).await;
    }
    for state in STATES {
        for limit in [0, 1, 7, 24, 25] {
            let page = fixture.list(state, 0, limit).await;
            assert_eq!(page.len(), limit as usize, "{state:?}");
            assert!(page.iter().all(|record| record.state == state));
        }
        assert_eq!(fixture.list(state, 0, u32::MAX).await.len(), 25, "{state:?}");
    }
}

pub(in crate::backend) async fn pages_add_up_to_full_list(fixture: StoreFixture) {
    for state in STATES {
        let count = many(&fixture, state).await;
        let whole = fixture.ids(state).await;
        assert_eq!(whole.len(), count);
        let mut pieces = Vec::new();
        for offset in (0..).step_by(4) {
            let page = fixture.list(state, offset, 4).await;
            if page.is_empty() {
                break;
            }
            pieces.extend(ids(&page));
        }
        assert_eq!(pieces, whole, "{state:?}");
    }
}

pub(in crate::backend) async fn page_past_end_is_empty(fixture: StoreFixture) {
    for state in STATES {
        assert_eq!(fixture.list(state, 0, 10).await, [], "{state:?}");
        many(&fixture, state).await;
    }
    for state in STATES {
        for offset in [25, 26, 1_000, u64::from(u32::MAX), u64::MAX] {
            assert_eq!(fixture.list(state, offset, 10).await, [], "{state:?} {offset}");
        }
    }
}
