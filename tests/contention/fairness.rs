//! Fairness between processes: first come, first served, with equal shares.

use futures_util::future::join_all;
use lock_tests::{Backend, Fixture, TIMEOUT, on_each_server};

use crate::contender::{Contender, Hold, holds};
use crate::support::{
    assert_acquire_in_order, assert_all_acquire, hold, manager, request, start_waiter, start_waiters,
    until_processes_wait,
};

const PROCESSES: usize = 4;

/// Runs four processes with eight tasks each. Returns the holds from the period in which all four
/// were contending.
async fn contended_holds(backend: Backend, hand_off: bool) -> Vec<Hold> {
    let server = backend.start();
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
    let starts = |process| {
        holds
            .iter()
            .filter(move |hold| hold.process == process)
            .map(|hold| hold.began)
    };
    let begun = (0..PROCESSES)
        .map(|process| starts(process).min().unwrap())
        .max()
        .unwrap();
    let ended = (0..PROCESSES)
        .map(|process| starts(process).max().unwrap())
        .min()
        .unwrap();
    let all_there = holds.iter().filter(|hold| (begun..=ended).contains(&hold.began));
    all_there.copied().collect()
}

fn counts(holds: &[Hold]) -> Vec<usize> {
    let of = |process| holds.iter().filter(|hold| hold.process == process).count();
    (0..PROCESSES).map(of).collect()
}

/// Returns the range of the counts, in percent of their mean.
fn spread(counts: &[usize]) -> usize {
    let (least, most) = (counts.iter().min().unwrap(), counts.iter().max().unwrap());
    100 * (most - least) * counts.len() / counts.iter().sum::<usize>()
}

#[on_each_server]
#[tokio::test]
async fn processes_get_equal_shares_without_hand_off(backend: Backend) {
    let holds = contended_holds(backend, false).await;
    let counts = counts(&holds);
    assert!(spread(&counts) <= 15, "{counts:?}");
}

#[on_each_server]
#[tokio::test]
async fn processes_get_equal_shares_with_hand_off(backend: Backend) {
    let mut turns = contended_holds(backend, true).await;
    // Count consecutive holds of a process as one turn, because their number depends on CPU time.
    turns.dedup_by_key(|hold| hold.process);
    // With little CPU time, a turn ends before all calls of its process have run. The others keep
    // their positions, so their turn only completes that one.
    let mut last_began = [0; PROCESSES];
    turns.retain(|turn| {
        let is_new = turn.requested > last_began[turn.process];
        if is_new {
            last_began[turn.process] = turn.began;
        }
        is_new
    });
    let counts = counts(&turns);
    assert!(spread(&counts) <= 30, "turns of each process: {counts:?}");
}

#[on_each_server]
#[tokio::test]
async fn processes_acquire_in_arrival_order(backend: Backend) {
    let fixture = Fixture::of(backend).await;
    for hand_off in [true, false] {
        let managers = join_all((0..PROCESSES).map(|_| manager(&fixture, hand_off))).await;
        let (guard, mut waiters) = (hold(fixture.manager()).await, Vec::new());
        // The processes arrive in another order than they connected in.
        for process in [3, 1, 0, 2] {
            waiters.push(start_waiter(request(&managers[process])));
            until_processes_wait(&fixture, waiters.len()).await;
        }
        guard.release().await.unwrap();
        assert_acquire_in_order(waiters).await;
    }
}

#[on_each_server]
#[tokio::test]
async fn hand_off_keeps_arrival_order_while_other_process_waits(backend: Backend) {
    let fixture = Fixture::of(backend).await;
    let (one, two) = (manager(&fixture, true).await, manager(&fixture, true).await);
    let guard = hold(fixture.manager()).await;
    let mut waiters = start_waiters(&fixture, (0..10).map(|_| request(&one))).await;
    waiters.push_back(start_waiter(request(&two)));
    until_processes_wait(&fixture, 2).await;
    waiters.extend((0..10).map(|_| start_waiter(request(&one))));
    guard.release().await.unwrap();
    let order = assert_all_acquire(TIMEOUT, waiters.into()).await.entries();
    // Waiter 10 belongs to the second process. The others must keep their order.
    let ours: Vec<_> = order.iter().copied().filter(|id| *id != 10).collect();
    assert!(ours.is_sorted(), "{order:?}");
    assert_ne!(order[0], 10, "the later process acquired first");
}

#[on_each_server]
#[tokio::test]
async fn hand_offs_in_busy_process_do_not_starve_other_process(backend: Backend) {
    let server = backend.start();
    let mut busy = Contender::start(&server.url(), true).await;
    let mut single = Contender::start(&server.url(), true).await;
    // The bodies take 1 ms. With empty ones, the busy process would finish dozens of holds before the
    // single waiter's request reached the server.
    busy.send("loop job 32 1");
    busy.until_more_holds(1).await;
    single.send("loop job 1 1");
    single.until_more_holds(10).await;
    let holds = holds(&mut [&mut busy, &mut single]).await;

    let is_single = |hold: &Hold| hold.process == 1;
    let first = holds.iter().position(is_single).unwrap();
    let last = holds.iter().rposition(is_single).unwrap();
    let mut pairs = holds[first..=last].windows(2);
    assert!(
        pairs.any(|pair| pair[0].process == pair[1].process),
        "no lease was handed off"
    );

    let count_overtakers = |waiter: &Hold| {
        let overtakes = |hold: &&Hold| hold.began > waiter.requested && hold.began < waiter.began;
        holds.iter().filter(overtakes).count()
    };
    let mut counts: Vec<_> = holds
        .iter()
        .filter(|hold| is_single(hold))
        .map(count_overtakers)
        .collect();
    counts.sort_unstable();
    // The busy process may use two leases first: its current one and the one it has queued for. Each
    // lease is handed off to at most 32 calls.
    assert!(counts[counts.len() / 2] <= 2 * 32, "{counts:?}");
}
