//! Fairness between processes: first come, first served, with equal shares.

use lock_tests::{Fixture, RedisServer};

use crate::neighbour::{Contender, Hold, holds};
use crate::support::{
    CriticalSection, Waiter, hold, manager, request, served, start_waiter, start_waiters, until_processes_wait,
    until_queued,
};

const PROCESSES: usize = 4;

/// All holds of four processes with eight tasks each, from when all were there to when the first
/// stopped.
async fn together(hand_off: bool) -> Vec<Hold> {
    let server = RedisServer::start();
    let mut contenders = Vec::new();
    for _ in 0..PROCESSES {
        contenders.push(Contender::start(&server.url(), hand_off).await);
    }
    for contender in &mut contenders {
        contender.send("loop job 8 1");
        contender.until_more_holds(1).await;
    }
    contenders[0].until_more_holds(if hand_off { 500 } else { 150 }).await;
    let holds = holds(&mut contenders.iter_mut().collect::<Vec<_>>()).await;
    let first = |process| holds.iter().find(|hold| hold.process == process).map(|hold| hold.began);
    let last = |process| {
        holds
            .iter()
            .rfind(|hold| hold.process == process)
            .map(|hold| hold.began)
    };
    let begun = (0..PROCESSES).map(|process| first(process).unwrap()).max().unwrap();
    let ended = (0..PROCESSES).map(|process| last(process).unwrap()).min().unwrap();
    let all_there = holds.iter().filter(|hold| (begun..=ended).contains(&hold.began));
    all_there.copied().collect()
}

fn counts(holds: &[Hold]) -> Vec<usize> {
    let of = |process| holds.iter().filter(|hold| hold.process == process).count();
    (0..PROCESSES).map(of).collect()
}

/// How far the counts are apart, in hundredths of the middle one.
fn spread(counts: &[usize]) -> usize {
    let (least, most) = (counts.iter().min().unwrap(), counts.iter().max().unwrap());
    100 * (most - least) * counts.len() / counts.iter().sum::<usize>()
}

#[tokio::test]
async fn processes_get_equal_shares_without_hand_off() {
    let holds = together(false).await;
    let counts = counts(&holds);
    assert!(spread(&counts) <= 15, "{counts:?}");
}

#[tokio::test]
async fn processes_get_equal_shares_with_hand_off() {
    let mut turns = together(true).await;
    // How many holds fit into a turn depends on the processor time that its process gets.
    turns.dedup_by_key(|hold| hold.process);
    let counts = counts(&turns);
    assert!(spread(&counts) <= 30, "turns of each process: {counts:?}");
}

/// Calls of these managers, which come one after the other, are served in this order.
async fn served_as(fixture: &Fixture, hand_off: bool, arrivals: &[usize], expected: &[usize]) {
    let mut managers = Vec::new();
    for _ in 0..=*arrivals.iter().max().unwrap() {
        managers.push(manager(fixture, hand_off).await);
    }
    let guard = hold(fixture.manager()).await;
    let mut waiters: Vec<Waiter> = Vec::new();
    let mut there = std::collections::HashSet::new();
    for process in arrivals {
        waiters.push(start_waiter(request(&managers[*process])));
        there.insert(process);
        until_processes_wait(fixture, there.len()).await;
    }
    guard.release().await.unwrap();
    let order = served(waiters, &CriticalSection::default()).await;
    assert_eq!(
        order, expected,
        "they came from the processes {arrivals:?}, hand-off: {hand_off}"
    );
}

#[tokio::test]
async fn processes_acquire_in_arrival_order() {
    let fixture = Fixture::redis().await;
    for hand_off in [true, false] {
        for arrivals in [[0, 1, 2, 3], [3, 1, 0, 2]] {
            served_as(&fixture, hand_off, &arrivals, &[0, 1, 2, 3]).await;
        }
    }
}

#[tokio::test]
async fn hand_off_keeps_local_order_and_admits_next_process() {
    let fixture = Fixture::redis().await;
    let server = fixture.server().unwrap();
    let (one, two) = (manager(&fixture, true).await, manager(&fixture, true).await);
    let guard = hold(fixture.manager()).await;
    let mut waiters = start_waiters(&fixture, (0..10).map(|_| request(&one))).await;
    waiters.push_back(start_waiter(request(&two)));
    until_queued(server, 2).await;
    waiters.extend((0..10).map(|_| start_waiter(request(&one))));
    guard.release().await.unwrap();
    let order = served(waiters.into(), &CriticalSection::default()).await;
    // Those of one process keep their order, and the other's caller comes after those who were
    // there before it.
    let ours: Vec<_> = order.iter().copied().filter(|id| *id != 10).collect();
    assert!(ours.is_sorted(), "{order:?}");
    let theirs = order.iter().position(|id| *id == 10).unwrap();
    println!("the other process' caller was number {theirs} of 21");
    assert!(theirs >= 1, "{order:?}");
}
