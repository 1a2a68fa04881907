//! Enqueuing several jobs in one request.

use super::scheduling::{after, at};
use super::*;

impl StoreFixture {
    /// Returns the ID of each call's job.
    pub(super) async fn stored_all(&self, batch: &[NewJob]) -> Vec<Uuid> {
        let EnqueueReply::Stored { coalesced } = self.store.enqueue(batch, TIMEOUT).await.unwrap() else {
            panic!("the queue is full");
        };
        batch
            .iter()
            .map(|job| *coalesced.get(&job.id).unwrap_or(&job.id))
            .collect()
    }

    /// Runs `count` jobs, and returns the IDs of those in `group`.
    async fn run_order(&self, count: usize, group: &str) -> Vec<Uuid> {
        let mut order = Vec::new();
        for _ in 0..count {
            let job = self.lease_soon().await;
            self.settle(&job, JobResult::Done).await;
            order.extend((job.group == group).then_some(job.id));
        }
        assert_eq!(self.counts().await, [0; 4]);
        order
    }
}

fn equal(group: &str, digest: &str) -> NewJob {
    NewJob {
        digest: Some(digest.to_owned()),
        ..call(group)
    }
}

fn own_ids(batch: &[NewJob]) -> Vec<Uuid> {
    batch.iter().map(|job| job.id).collect()
}

pub(in crate::backend) async fn jobs_of_group_keep_their_order_within_and_across_batches(fixture: StoreFixture) {
    let mut expected = vec![fixture.due("a").await];
    for _ in 0..2 {
        let batch: Vec<_> = ["a", "b"].repeat(10).into_iter().map(call).collect();
        expected.extend(fixture.stored_all(&batch).await.into_iter().step_by(2));
    }
    assert_eq!(fixture.counts().await, [41, 0, 0, 0]);
    assert_eq!(fixture.run_order(41, "a").await, expected);
}

pub(in crate::backend) async fn jobs_are_listed_in_their_order_within_and_across_batches(fixture: StoreFixture) {
    let mut expected = Vec::new();
    for _ in 0..3 {
        let batch: Vec<_> = ["a", "b", "c"].repeat(10).into_iter().map(call).collect();
        expected.extend(fixture.stored_all(&batch).await);
    }
    assert_eq!(fixture.ids(JobState::Due).await, expected);
    // A job keeps its place if it does not run.
    let leased = fixture.lease_due(3).await;
    assert!(fixture.park(&leased[0], LONG).await);
    for job in &leased[1..] {
        fixture.settle(job, JobResult::HandedBack).await;
    }
    assert_eq!(fixture.ids(JobState::Due).await, expected);
}

/// There are more jobs than Redis has places for in one millisecond.
pub(in crate::backend) async fn jobs_for_one_time_are_listed_in_their_order_once_they_are_due(fixture: StoreFixture) {
    let delay = Duration::from_secs(1);
    let job = at("a", fixture.count().await.now + crate::duration::millis(delay));
    let mut expected = Vec::new();
    for _ in 0..3 {
        expected.extend(fixture.stored_all(&copies_of(&job, 700)).await);
    }
    sleep(delay).await;
    soon("all are due", async || {
        (fixture.count().await.counts.scheduled == 0).then_some(())
    })
    .await;
    // Each poll moves some of them to their group.
    while fixture.lease(&request(1, LONG)).await.next == Some(Duration::ZERO) {}
    let mut listed = fixture.ids(JobState::Running).await;
    for offset in [0, 1_000, 2_000] {
        listed.extend(ids(&fixture.list(JobState::Due, offset, 1_000).await));
    }
    let misplaced = listed.iter().zip(&expected).position(|(one, other)| one != other);
    assert_eq!((listed.len(), misplaced), (expected.len(), None));
}

pub(in crate::backend) async fn only_first_job_of_each_group_is_leased(fixture: StoreFixture) {
    let ids = fixture.stored_all(&["a", "b", "a", "c", "b"].map(call)).await;
    let mut leased = leased_ids(&fixture.lease_due(5).await);
    leased.sort_by_key(|id| ids.iter().position(|other| other == id));
    assert_eq!(leased, [ids[0], ids[1], ids[3]]);
}

pub(in crate::backend) async fn job_is_coalesced_with_the_one_before_it_in_its_group(fixture: StoreFixture) {
    let first = [
        equal("a", "x"),
        equal("b", "x"),
        equal("a", "x"),
        call("a"),
        equal("a", "x"),
        equal("a", "y"),
        equal("a", "y"),
    ];
    let own = own_ids(&first);
    assert_eq!(
        fixture.stored_all(&first).await,
        [0, 1, 0, 3, 4, 5, 5].map(|index| own[index])
    );
    let second = [equal("a", "y"), equal("b", "y"), equal("a", "y"), equal("b", "x")];
    assert_eq!(
        fixture.stored_all(&second).await,
        [own[5], second[1].id, own[5], second[3].id]
    );
    assert_eq!(fixture.run_order(7, "a").await, [0, 3, 4, 5].map(|index| own[index]));
}

pub(in crate::backend) async fn scheduled_jobs_keep_their_order(fixture: StoreFixture) {
    let mut expected = Vec::new();
    for _ in 0..2 {
        expected.extend(fixture.stored_all(&["a"; 10].map(|group| after(group, SHORT))).await);
    }
    fixture.stored_all(&[after("a", LONG), after("b", LONG)]).await;
    assert_eq!(fixture.run_order(20, "a").await, expected);
    assert_eq!(fixture.count().await.counts.scheduled, 2);
}

/// There are more overdue jobs than one request moves.
pub(in crate::backend) async fn batch_overtakes_no_overdue_job(fixture: StoreFixture) {
    let mut expected = fixture.stored_all(&["a"; 120].map(|group| after(group, SHORT))).await;
    fixture.after(SHORT * 2).await;
    expected.extend(fixture.stored_all(&["a"; 5].map(call)).await);
    assert_eq!(fixture.run_order(125, "a").await, expected);
}

pub(in crate::backend) async fn batch_needs_room_for_all_jobs_that_are_not_coalesced(fixture: StoreFixture) {
    let batch = |groups: &str| {
        Vec::from_iter(groups.split(' ').map(|group| NewJob {
            limit: 3,
            ..equal(group, "x")
        }))
    };
    fixture.stored_all(&batch("a")).await;
    let refused = fixture.store.enqueue(&batch("a b c d"), TIMEOUT).await.unwrap();
    assert_eq!(refused, EnqueueReply::Full(1));
    assert_eq!(fixture.counts().await, [1, 0, 0, 0]);
    for _ in 0..2 {
        fixture.stored_all(&batch("a b b c c")).await;
        assert_eq!(fixture.counts().await, [3, 0, 0, 0]);
    }
}

pub(in crate::backend) async fn batch_that_is_sent_twice_is_stored_once(fixture: StoreFixture) {
    let batch = [equal("a", "x"), equal("a", "x"), call("a"), equal("a", "x")];
    let ids = fixture.stored_all(&batch).await;
    let repeated = fixture.stored_all(&batch).await;
    // In process, no reply is lost, so coalesced calls are not remembered.
    if fixture.store.poll_interval().is_some() {
        assert_eq!(repeated, ids);
    }
    assert_eq!(fixture.run_order(3, "a").await, [ids[0], ids[2], ids[3]]);
    fixture.stored_all(&batch).await;
    assert_eq!(fixture.counts().await, [0; 4]);
}

pub(in crate::backend) async fn batch_without_reply_is_ignored_once_its_withdrawal_has_begun(fixture: StoreFixture) {
    let batch = [call("a"), call("b"), equal("c", "x")];
    fixture.store.withdraw(&[batch[1].id], TIMEOUT).await.unwrap();
    fixture.stored_all(&batch).await;
    assert_eq!(fixture.counts().await, [0; 4]);
}
