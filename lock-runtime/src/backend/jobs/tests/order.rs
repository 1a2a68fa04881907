//! The order of jobs within a group.

use std::collections::BTreeMap;

use super::*;
use crate::backend::jobs::Cancellation;

pub(in crate::backend) async fn jobs_of_group_run_in_enqueue_order(fixture: StoreFixture) {
    let mut stored = Vec::new();
    for _ in 0..12 {
        stored.push(fixture.due("a").await);
    }
    let mut run = Vec::new();
    for _ in 0..12 {
        let job = fixture.lease_one().await;
        run.push(job.id);
        fixture.settle(&job, JobResult::Done).await;
    }
    assert_eq!(run, stored);
}

pub(in crate::backend) async fn only_first_job_of_group_is_leased(fixture: StoreFixture) {
    let first = fixture.due("a").await;
    fixture.due("a").await;
    fixture.due("a").await;
    assert_eq!(leased_ids(&fixture.lease_due(10).await), [first]);
    assert_eq!(fixture.lease_due(10).await, []);
}

pub(in crate::backend) async fn different_groups_run_concurrently(fixture: StoreFixture) {
    let mut stored = Vec::new();
    for group in ["a", "b", "c"] {
        stored.push(fixture.due(group).await);
        fixture.due(group).await;
    }
    let mut job = leased_ids(&fixture.lease_due(10).await);
    job.sort_unstable();
    stored.sort_unstable();
    assert_eq!(job, stored);
}

pub(in crate::backend) async fn oldest_due_job_is_leased_first(fixture: StoreFixture) {
    let mut stored = Vec::new();
    for group in ["c", "a", "b"] {
        stored.push(fixture.due(group).await);
        fixture.after(Duration::from_millis(1)).await;
    }
    assert_eq!(leased_ids(&fixture.lease_due(2).await), stored[..2]);
    assert_eq!(leased_ids(&fixture.lease_due(2).await), stored[2..]);
}

pub(in crate::backend) async fn group_waits_for_retry_of_its_first_job(fixture: StoreFixture) {
    let first = fixture.due("a").await;
    fixture.due("a").await;
    fixture.settle(&fixture.lease_one().await, again(LONG)).await;
    assert_eq!(fixture.lease_due(10).await, []);
    assert_eq!(fixture.record(first).await.state, JobState::Retrying);
}

pub(in crate::backend) async fn job_stays_first_in_group_until_it_ends(fixture: StoreFixture) {
    let first = fixture.due("a").await;
    let second = fixture.due("a").await;
    fixture.settle(&fixture.lease_one().await, again(Duration::ZERO)).await;
    fixture.abandon(first).await;
    let job = fixture.lease_soon().await;
    assert_eq!(job.id, first);
    fixture.settle(&job, JobResult::HandedBack).await;
    let job = fixture.lease_soon().await;
    assert_eq!(job.id, first);
    fixture.settle(&job, JobResult::Done).await;
    assert_eq!(fixture.lease_one().await.id, second);
}

pub(in crate::backend) async fn similar_keys_form_separate_groups(fixture: StoreFixture) {
    let groups = [
        "",
        "a",
        "aa",
        "a:",
        "a:1",
        "a\u{0}",
        "a\u{0}b",
        "A",
        "{a}",
        "{",
        "}",
        "a{",
        "a}",
        "ä",
        "a\u{308}",
        "🦀",
        ":",
        "0",
        "00",
        "0000000000000001",
        "00001a",
        "00001a0000000000000001",
        "a b",
        "a\nb",
        "\"a\"",
        "\\a",
        "[a",
        "(a",
        "+",
        "-",
        "\u{7f}",
        "%",
        "a%3A",
    ];
    let long = ["x".repeat(1_024), "x".repeat(1_023), "ü".repeat(512)];
    let groups: Vec<&str> = groups.into_iter().chain(long.iter().map(String::as_str)).collect();
    let mut rounds = [BTreeMap::new(), BTreeMap::new()];
    for round in &mut rounds {
        for group in &groups {
            round.insert(group.to_string(), fixture.due(group).await);
        }
    }
    for round in rounds {
        let job = fixture.lease_due(100).await;
        assert_eq!(job.len(), groups.len());
        for job in job {
            assert_eq!(job.id, round[&job.group], "{:?}", job.group);
            fixture.settle(&job, JobResult::Done).await;
        }
    }
    assert_eq!(fixture.counts().await, [0; 4]);
}

/// Enqueues two jobs in one group and leases the first.
async fn two(fixture: &StoreFixture) -> (LeasedJob, Uuid) {
    fixture.due("a").await;
    let second = fixture.due("a").await;
    (fixture.lease_one().await, second)
}

async fn is_next(fixture: &StoreFixture, id: Uuid) {
    let job = fixture.lease_one().await;
    assert_eq!(job.id, id);
}

pub(in crate::backend) async fn next_job_is_leased_after_success(fixture: StoreFixture) {
    let (first, second) = two(&fixture).await;
    assert_eq!(fixture.lease_due(1).await, []);
    fixture.settle(&first, JobResult::Done).await;
    is_next(&fixture, second).await;
}

pub(in crate::backend) async fn next_job_is_leased_after_dead_letter(fixture: StoreFixture) {
    let (first, second) = two(&fixture).await;
    fixture.settle(&first, dead("failed", "no luck")).await;
    is_next(&fixture, second).await;
}

pub(in crate::backend) async fn next_job_is_leased_after_cancellation(fixture: StoreFixture) {
    let first = fixture.retrying("a").await;
    let second = fixture.due("a").await;
    assert_eq!(fixture.lease_due(1).await, []);
    assert_eq!(
        fixture.store.cancel(first, TIMEOUT).await.unwrap(),
        Cancellation::Cancelled
    );
    is_next(&fixture, second).await;
}

pub(in crate::backend) async fn next_job_is_leased_after_last_attempt(fixture: StoreFixture) {
    let max_attempts = 1;
    let first = fixture
        .stored(NewJob {
            max_attempts,
            ..call("a")
        })
        .await;
    let second = fixture.due("a").await;
    let job = fixture.lease_one().await;
    assert_eq!(job.id, first);
    assert_eq!(fixture.settle(&job, again(LONG)).await, SettleReply::Exhausted);
    is_next(&fixture, second).await;
}

pub(in crate::backend) async fn cancelling_middle_job_does_not_start_next_job(fixture: StoreFixture) {
    let first = fixture.retrying("a").await;
    let second = fixture.due("a").await;
    fixture.due("a").await;
    fixture.store.cancel(second, TIMEOUT).await.unwrap();
    assert_eq!(fixture.lease_due(10).await, []);
    assert_eq!(fixture.record(first).await.state, JobState::Retrying);
}

pub(in crate::backend) async fn group_keeps_order_under_random_operations(fixture: StoreFixture) {
    let mut random = fastrand::Rng::with_seed(7);
    let mut expected: Vec<Uuid> = Vec::new();
    let mut dead_ones = Vec::new();
    for _ in 0..400 {
        match random.u8(0..10) {
            0..5 => expected.push(fixture.due("a").await),
            5..8 if !expected.is_empty() => {
                let id = expected.remove(random.usize(0..expected.len()));
                assert_eq!(
                    fixture.store.cancel(id, TIMEOUT).await.unwrap(),
                    Cancellation::Cancelled
                );
            }
            8 if !expected.is_empty() => {
                let job = fixture.lease_one().await;
                assert_eq!(job.id, expected.remove(0));
                fixture.settle(&job, dead("failed", "no luck")).await;
                dead_ones.push(job.id);
            }
            9 if !dead_ones.is_empty() => {
                let id = dead_ones.swap_remove(random.usize(0..dead_ones.len()));
                assert!(fixture.store.retry(id, Uuid::new_v4(), TIMEOUT).await.unwrap());
                expected.push(id);
            }
            _ => {}
        }
    }
    for id in expected {
        let job = fixture.lease_one().await;
        assert_eq!(job.id, id);
        fixture.settle(&job, JobResult::Done).await;
    }
    assert_eq!(fixture.lease_due(1).await, []);
    assert_eq!(fixture.counts().await[..3], [0; 3]);
}
