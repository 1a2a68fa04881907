//! Jobs that wait for their lock, and `make_due`.

use super::*;

pub(in crate::backend) async fn job_made_due_is_leased_early(fixture: StoreFixture) {
    let id = fixture.delayed("a").await;
    assert_eq!(fixture.lease_due(1).await, []);
    fixture.make_due(id).await;
    fixture.make_due(id).await;
    let job = fixture.lease_one().await;
    assert_eq!(job.id, id);
    assert!(job.early > LONG / 2 && job.early <= LONG, "{:?}", job.early);
}

pub(in crate::backend) async fn job_handed_back_early_waits_for_due_time(fixture: StoreFixture) {
    let id = fixture.delayed("a").await;
    fixture.make_due(id).await;
    fixture.settle(&fixture.lease_one().await, JobResult::HandedBack).await;
    let leases = fixture.lease(&request(1, LONG)).await;
    assert_eq!(leases.leased, []);
    assert_eq!(leases.upcoming.len(), 1);
    fixture.make_due(id).await;
    assert_eq!(fixture.lease_one().await.id, id);
}

pub(in crate::backend) async fn only_job_waiting_for_lock_is_made_due(fixture: StoreFixture) {
    let id = fixture.due("a").await;
    fixture.settle(&fixture.lease_one().await, again(LONG)).await;
    fixture.make_due(id).await;
    assert_eq!(fixture.lease_due(1).await, []);

    let id = fixture.due("b").await;
    fixture
        .settle(
            &fixture.lease_one().await,
            JobResult::Postponed {
                delay: LONG,
                for_lock: true,
                error: None,
            },
        )
        .await;
    fixture.make_due(id).await;
    assert_eq!(fixture.lease_one().await.id, id);
}

pub(in crate::backend) async fn only_first_job_of_group_is_made_due(fixture: StoreFixture) {
    fixture.delayed("a").await;
    let second = fixture.delayed("a").await;
    fixture.make_due(second).await;
    assert_eq!(fixture.lease_due(1).await, []);
}

pub(in crate::backend) async fn ended_running_or_unknown_job_is_not_made_due(fixture: StoreFixture) {
    let dead = fixture.dead("a").await;
    let done = fixture.due("b").await;
    fixture.settle(&fixture.lease_one().await, JobResult::Done).await;
    let running = fixture.due("c").await;
    fixture.lease_one().await;
    for id in [dead, done, running, Uuid::new_v4()] {
        fixture.make_due(id).await;
    }
    assert_eq!(fixture.lease_due(5).await, []);
    assert_eq!(fixture.counts().await, [0, 0, 1, 1]);
}

pub(in crate::backend) async fn upcoming_lists_next_jobs_waiting_for_locks(fixture: StoreFixture) {
    let wait = async |group: &str, seconds: u64| {
        let delay = Duration::from_secs(seconds);
        fixture.stored(NewJob { delay, ..call(group) }).await
    };
    fixture.due("not for its lock").await;
    fixture
        .settle(&fixture.lease_one().await, again(Duration::from_secs(50)))
        .await;
    let (later, sooner) = (wait("later", 200).await, wait("sooner", 100).await);
    wait("sooner", 60).await;
    let leases = fixture.lease(&request(1, LONG)).await;
    let upcoming: Vec<_> = leases
        .upcoming
        .iter()
        .map(|call| (call.id, call.group.as_str()))
        .collect();
    assert_eq!(upcoming, [(sooner, "sooner"), (later, "later")]);
}

pub(in crate::backend) async fn upcoming_is_empty_when_enough_jobs_are_due(fixture: StoreFixture) {
    fixture.delayed("a").await;
    fixture.due("b").await;
    assert_eq!(fixture.lease(&request(1, LONG)).await.upcoming, []);
    fixture.due("c").await;
    let leases = fixture.lease(&request(2, LONG)).await;
    assert_eq!((leases.leased.len(), leases.upcoming.len()), (1, 1));
}

pub(in crate::backend) async fn upcoming_respects_limit(fixture: StoreFixture) {
    for group in 0..12 {
        fixture.delayed(&group.to_string()).await;
    }
    assert_eq!(fixture.lease(&request(1, LONG)).await.upcoming.len(), 10);
    let none = LeaseJobsRequest {
        upcoming: LookAhead::Nothing,
        ..request(1, LONG)
    };
    assert_eq!(fixture.lease(&none).await.upcoming, []);
}

pub(in crate::backend) async fn upcoming_lists_newest_jobs_on_request(fixture: StoreFixture) {
    let mut ids = Vec::new();
    for group in ["a", "b", "c"] {
        ids.push(fixture.delayed(group).await);
        fixture.after(Duration::ZERO).await;
    }
    let upcoming = LookAhead::Latest(2);
    let request = LeaseJobsRequest {
        upcoming,
        ..request(1, LONG)
    };
    let reported = fixture.lease(&request).await.upcoming;
    let mut reported: Vec<Uuid> = reported.into_iter().map(|upcoming| upcoming.id).collect();
    reported.sort_by_key(|id| ids.iter().position(|known| known == id));
    assert_eq!(reported, ids[1..]);
}
