//! `redlock://`: fencing tokens strictly increase whichever majority grants them, and holders never
//! overlap.

use std::cell::Cell;
use std::slice::from_ref;
use std::time::Duration;

use futures_util::future::join_all;
use lock_tests::{RedisServer, RedlockGroup, TIMEOUT, eventually, within};

use crate::support::{acquire_when_available, command_count, manager, next_fence, two_managers, until_no_lock_is_left};

/// An hour, in the unit of fencing tokens.
const AHEAD: u64 = 3_600_000_000;

/// Sets one server's counter. The tests set it far ahead of all clocks, so that only the counters
/// decide the tokens.
fn raise(group: &RedlockGroup, member: usize, fence: u64) {
    group.members[member].cli(&["SET", "lock:distributed-lock:fence", &fence.to_string()]);
}

#[tokio::test]
async fn fence_increases_after_server_with_highest_counter_dies() {
    let mut group = RedlockGroup::start(3);
    let manager = manager(&group.url(), "one").await;
    let ahead = next_fence(&manager).await + AHEAD;
    raise(&group, 0, ahead);
    // Force the majority to include the server with the high counter.
    group.members[2].pause();
    let first = next_fence(&manager).await;
    assert!(first > ahead, "{first} after {ahead}");
    group.members[2].resume();
    group.members[0].kill();
    let second = next_fence(&manager).await;
    assert!(second > first, "{second} after {first}");
}

#[tokio::test]
async fn fences_increase_while_majority_rotates() {
    let group = RedlockGroup::start(3);
    let [one, two] = two_managers(&group.url()).await;
    let mut last = next_fence(&one).await;
    for round in 0..6 {
        let (absent, ahead) = (round % 3, (round + 1) % 3);
        group.members[absent].pause();
        // Raise the counter of the server that is paused next round. The others must have stored its
        // value by then.
        if round % 2 == 0 {
            raise(&group, ahead, last + AHEAD);
        }
        for manager in [&one, &two] {
            let fence = next_fence(manager).await;
            assert!(fence > last, "{fence} after {last} in round {round}");
            last = fence;
        }
        group.members[absent].resume();
        // Wait for the resumed server to process the release. Otherwise it would refuse the next
        // acquire, while another server is absent.
        until_no_lock_is_left(from_ref(&group.members[absent])).await;
    }
}

#[tokio::test]
async fn majority_stores_fence_before_acquire_returns() {
    let group = RedlockGroup::start(5);
    let manager = manager(&group.url(), "one").await;
    for round in 0..5 {
        let highest = next_fence(&manager).await;
        raise(&group, round, highest + AHEAD);
        let guard = acquire_when_available(&manager, "job").await;
        let fence = guard.fence().get();
        let counter = |member: &RedisServer| member.get("lock:distributed-lock:fence").unwrap().parse().unwrap();
        let counters: Vec<u64> = group.members.iter().map(counter).collect();
        let written = counters.iter().filter(|counter| **counter >= fence).count();
        assert!(written >= group.majority(), "{fence} is in {written} of {counters:?}");
        guard.release().await.unwrap();
    }
}

/// Without contention, the manager proposes a fencing token above all counters, so storing it needs
/// no second request.
#[tokio::test]
async fn acquire_and_release_each_run_one_script_per_server() {
    let group = RedlockGroup::start(5);
    let manager = manager(&group.url(), "one").await;
    let mut last = next_fence(&manager).await;
    eventually("20 turns cost 40 scripts on each server", TIMEOUT, async || {
        for member in &group.members {
            member.cli(&["CONFIG", "RESETSTAT"]);
        }
        for _ in 0..20 {
            let fence = next_fence(&manager).await;
            assert!(fence > last, "{fence} after {last}");
            last = fence;
        }
        // The manager skips a slow server, which then runs fewer scripts. In that case, try again.
        let all = tokio::time::timeout(Duration::from_secs(1), until_released(&group, 20)).await;
        let scripts = |member| command_count(from_ref(member), "evalsha") + command_count(from_ref(member), "eval");
        all.is_ok() && group.members.iter().all(|member| scripts(member) == 40)
    })
    .await;
}

/// Waits until each server has published `count` releases, which means that no request is in
/// flight.
async fn until_released(group: &RedlockGroup, count: usize) {
    eventually("each server has released", TIMEOUT, async || {
        group
            .members
            .iter()
            .all(|member| command_count(from_ref(member), "publish") == count)
    })
    .await;
}

#[tokio::test]
async fn fences_increase_while_servers_are_flushed_in_turn() {
    let group = RedlockGroup::start(3);
    let [one, two] = two_managers(&group.url()).await;
    let mut last = next_fence(&one).await;
    for round in 0..12 {
        for manager in [&one, &two, &two] {
            let fence = next_fence(manager).await;
            assert!(fence > last, "{fence} after {last} in round {round}");
            last = fence;
        }
        group.members[round % 3].cli(&["FLUSHALL"]);
    }
}

/// The uneven latency causes split votes.
#[tokio::test]
async fn contending_tasks_take_turns_with_increasing_fences() {
    let group = RedlockGroup::behind_proxies(5);
    for (member, milliseconds) in [3, 0, 12, 7, 1].into_iter().enumerate() {
        group.proxy(member).delay(Duration::from_millis(milliseconds));
    }
    let (managers, is_held, last) = (two_managers(&group.url()).await, Cell::new(false), Cell::new(0));
    let take_turns = async |task: usize| {
        for _ in 0..4 {
            let guard = managers[task % 2].lock("job").wait(TIMEOUT).acquire().await.unwrap();
            assert!(!is_held.replace(true), "two holders overlap");
            let before = last.replace(guard.fence().get());
            assert!(guard.fence().get() > before, "{} after {before}", guard.fence());
            tokio::time::sleep(Duration::from_millis(1)).await;
            is_held.set(false);
            guard.release().await.unwrap();
        }
    };
    within(TIMEOUT * 2, "all turns", join_all((0..6).map(take_turns))).await;
}
