//! The observer finds the claim of a hold among the votes of several servers.

use std::time::Duration;

use lock_sim::observer::{Mode, Observer};

use super::{guard, ms, server_with};

const LOCK: &[u8] = b"lock:k0";
/// The claims of two attempts by the same process.
const OLD: &[u8] = b"old m0";
const NEW: &[u8] = b"new m0";

/// Records a server's vote for a claim. `fence` is the server's fencing counter.
fn vote(observer: &mut Observer, server: usize, claim: &[u8], fence: u64, at: Duration) {
    observer.voted(server, LOCK, claim, fence..fence + 1, at);
}

/// The violations of a run with one hold and three servers, two of which store `claim`. `record`
/// reports the votes.
async fn violations(claim: &[u8], record: impl FnOnce(&mut Observer, u64)) -> Vec<String> {
    let guard = guard().await;
    let mut observer = Observer::new(3, false, false);
    record(&mut observer, guard.fence().get());
    observer.granted(0, guard.lease(), Mode::Exclusive, ms(20), ms(40));
    let servers = [claim, claim, b"another claim"].map(|value| server_with(LOCK, value));
    observer.check_holders(&servers.each_ref(), ms(41));
    observer.violations
}

/// Two servers grant the first attempt, and the process abandons it. Later the third server grants
/// it too.
fn late_grant_of_abandoned_claim(observer: &mut Observer, fence: u64) {
    vote(observer, 0, OLD, fence - 9, ms(1));
    vote(observer, 1, OLD, fence - 8, ms(2));
    observer.released(0, LOCK, OLD, false, ms(10));
    vote(observer, 0, NEW, fence - 5, ms(22));
    vote(observer, 1, NEW, fence - 4, ms(24));
    vote(observer, 2, OLD, fence - 7, ms(30));
}

#[tokio::test]
async fn checker_ignores_late_vote_for_abandoned_claim() {
    assert_eq!(
        violations(NEW, late_grant_of_abandoned_claim).await,
        Vec::<String>::new()
    );
    // It is a violation if the servers store the abandoned claim instead.
    assert_eq!(violations(OLD, late_grant_of_abandoned_claim).await.len(), 1);
}

#[tokio::test]
async fn checker_identifies_holders_claim_by_fencing_token() {
    for (claim, count) in [(NEW, 0), (OLD, 1)] {
        let violations = violations(claim, |observer, fence| {
            vote(observer, 0, NEW, fence - 2, ms(22));
            vote(observer, 1, NEW, fence - 1, ms(24));
            vote(observer, 0, OLD, fence - 9, ms(25));
            vote(observer, 1, OLD, fence - 8, ms(26));
        });
        assert_eq!(violations.await.len(), count);
    }
}

#[tokio::test]
async fn checker_ignores_higher_vote_that_comes_after_quorum() {
    let record = |observer: &mut Observer, fence: u64| {
        // A process dies before it can use its votes, and its successor finds the same counters.
        vote(observer, 0, OLD, fence - 1, ms(1));
        vote(observer, 1, OLD, fence - 1, ms(2));
        vote(observer, 0, NEW, fence - 1, ms(22));
        vote(observer, 1, NEW, fence - 1, ms(24));
        vote(observer, 2, NEW, fence + 500, ms(30));
    };
    assert_eq!(violations(NEW, record).await, Vec::<String>::new());
}

#[tokio::test]
async fn checker_rejects_fence_unknown_to_majority() {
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
        observer.granted(0, guard.lease(), Mode::Exclusive, ms(20), ms(40));
        let servers =
            counters.map(|counter| server_with(b"lock:distributed-lock:fence", counter.to_string().as_bytes()));
        observer.check_fences(&servers.each_ref(), ms(41));
        // A second check must not report the same hold again.
        observer.check_fences(&servers.each_ref(), ms(43));
        assert_eq!(
            observer.violations.len(),
            count,
            "{counters:?}: {:?}",
            observer.violations
        );
    }
}

#[tokio::test]
async fn checker_rejects_hold_without_majority() {
    let violations = violations(NEW, |observer, fence| {
        vote(observer, 0, NEW, fence - 2, ms(22));
    });
    assert!(
        violations
            .await
            .iter()
            .any(|text| text.contains("not granted by enough"))
    );
}
