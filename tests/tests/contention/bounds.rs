//! A process with many waiters does not monopolize the lock.

use lock_tests::RedisServer;

use crate::neighbour::{Contender, Hold, holds};

#[tokio::test]
async fn busy_process_overtakes_single_waiter_only_by_bounded_count() {
    let server = RedisServer::start();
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
    // The busy process may use its current lease and one that it has queued for. Each serves the 32
    // calls that were waiting at its grant.
    assert!(counts[counts.len() / 2] <= 2 * 32, "{counts:?}");
}
