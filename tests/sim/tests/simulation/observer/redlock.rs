//! The observer finds the claim of a hold among the votes of several servers.

use std::time::Duration;

use lock_sim::observer::{Mode, Observer};

use super::{guard, ms, server_with};

const LOCK: &[u8] = b"lock:k0";
/// Two attempts of one process.
const OLD: &[u8] = b"old m0";
const NEW: &[u8] = b"new m0";

/// A vote for a claim. `fence`: the value that the server has counted.
fn vote(observer: &mut Observer, server: usize, claim: &[u8], fence: u64, at: Duration) {
    observer.voted(server, LOCK, claim, fence..fence + 1, at);
}

/// The violations of a run with one hold and three servers, two of which store `claim`. `record`
/// reports the votes.
async fn wrong(claim: &[u8], tell: impl FnOnce(&mut Observer, u64)) -> Vec<String> {
    let guard = guard().await;
    let mut observer = Observer::new(3, false, false);
    tell(&mut observer, guard.fence().get());
    observer.granted(0, guard.lease(), Mode::Alone, ms(20), ms(40));
    let servers = [claim, claim, b"another claim"].map(|value| server_with(LOCK, value));
    observer.compare(&servers.each_ref(), ms(41));
    observer.violations
}

/// Two servers grant the first attempt, and the process abandons it. Later the third server grants
/// it too.
fn an_old_claim_that_is_granted_late(observer: &mut Observer, fence: u64) {
    vote(observer, 0, OLD, fence - 9, ms(1));
    vote(observer, 1, OLD, fence - 8, ms(2));
    observer.released(0, LOCK, OLD, false, ms(10));
    vote(observer, 0, NEW, fence - 5, ms(22));
    vote(observer, 1, NEW, fence - 4, ms(24));
    vote(observer, 2, OLD, fence - 7, ms(30));
}

#[tokio::test]
async fn a_claim_that_was_given_up_is_not_the_hold() {
    assert_eq!(
        wrong(NEW, an_old_claim_that_is_granted_late).await,
        Vec::<String>::new()
    );
    // And the servers must have the claim of the hold.
    assert_eq!(wrong(OLD, an_old_claim_that_is_granted_late).await.len(), 1);
}

#[tokio::test]
async fn the_claim_whose_votes_lead_to_the_fence_is_the_hold() {
    for (claim, count) in [(NEW, 0), (OLD, 1)] {
        let wrong = wrong(claim, |observer, fence| {
            vote(observer, 0, NEW, fence - 2, ms(22));
            vote(observer, 1, NEW, fence - 1, ms(24));
            vote(observer, 0, OLD, fence - 9, ms(25));
            vote(observer, 1, OLD, fence - 8, ms(26));
        });
        assert_eq!(wrong.await.len(), count);
    }
}

#[tokio::test]
async fn a_fence_that_no_majority_knows_is_wrong() {
    let guard = guard().await;
    let fence = guard.fence().get();
    for (counters, count) in [
        ([fence, fence + 1, 0], 0),
        ([fence - 1, fence, 0], 1),
        ([fence - 1, fence - 1, fence - 1], 1),
    ] {
        let mut observer = Observer::new(3, false, false);
        for server in [0, 1] {
            vote(&mut observer, server, NEW, fence - 1, ms(22));
        }
        observer.granted(0, guard.lease(), Mode::Alone, ms(20), ms(40));
        let servers =
            counters.map(|counter| server_with(b"lock:distributed-lock:fence", counter.to_string().as_bytes()));
        observer.count_fences(&servers.each_ref(), ms(41));
        // Once for each hold.
        observer.count_fences(&servers.each_ref(), ms(43));
        assert_eq!(
            observer.violations.len(),
            count,
            "{counters:?}: {:?}",
            observer.violations
        );
    }
}

#[tokio::test]
async fn a_hold_that_no_majority_has_granted_is_wrong() {
    let wrong = wrong(NEW, |observer, fence| {
        vote(observer, 0, NEW, fence - 2, ms(22));
    });
    assert!(wrong.await.iter().any(|text| text.contains("not granted by enough")));
}
