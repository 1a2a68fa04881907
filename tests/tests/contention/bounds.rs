//! A process with many waiters does not monopolize the lock.

use lock_tests::RedisServer;

use crate::neighbour::{Contender, Hold, holds};
use crate::support::median;

/// A process with many tasks and one with a single task, which all want one lock until the single
/// one had it so often.
async fn crowd_and_single(body: &str, times: usize) -> Vec<Hold> {
    let server = RedisServer::start();
    let mut crowd = Contender::start(&server.url(), true).await;
    let mut single = Contender::start(&server.url(), true).await;
    crowd.send(&format!("loop job 32 {body}"));
    crowd.until_more_holds(1).await;
    single.send(&format!("loop job 1 {body}"));
    single.until_more_holds(times).await;
    holds(&mut [&mut crowd, &mut single]).await
}

/// What the single one had to bear each time: how many holds of the others.
fn borne(holds: &[Hold]) -> Vec<u64> {
    let mine = holds.iter().filter(|hold| hold.process == 1);
    mine.map(|mine| {
        let before = |hold: &&Hold| hold.process == 0 && hold.began > mine.requested && hold.began < mine.began;
        holds.iter().filter(before).count() as u64
    })
    .collect()
}

/// The longest row of holds of the many waiters, once both were there.
fn longest_row(holds: &[Hold]) -> usize {
    let first = holds.iter().position(|hold| hold.process == 1).unwrap();
    let last = holds.iter().rposition(|hold| hold.process == 1).unwrap();
    let rows = holds[first..=last].chunk_by(|one, next| one.process == next.process);
    rows.map(<[Hold]>::len).max().unwrap()
}

#[tokio::test]
async fn busy_process_overtakes_single_waiter_only_by_bounded_count() {
    // With an empty body, the many waiters have dozens of holds before a request of the single one
    // has reached the server.
    let holds = crowd_and_single("1", 10).await;
    let borne = borne(&holds);
    let typical = median(borne.clone());
    let most = borne.iter().max().unwrap();
    println!(
        "{} holds, {} of them the single one's, which bore {typical} holds of the others (median), {most} at most",
        holds.len(),
        borne.len()
    );
    assert!(
        longest_row(&holds) > 1,
        "no lease was handed on, so this showed nothing"
    );
    // The lease of now, and the one of a claim that came before: each for the 32 that waited at its
    // grant.
    assert!(typical <= 2 * 32, "the single one bore {typical} holds of the others");
}
