//! Tests the table with explicit times.

use super::*;
use crate::Key;
use crate::backend::QueueRequest;

const TTL: Duration = Duration::from_secs(1);
const REQUEST: AcquireRequest = AcquireRequest::new(TTL);

/// A request from a process with `calls` waiting calls.
fn waiting(calls: u64, fences: u64) -> AcquireRequest {
    let queue = QueueRequest {
        request_number: 1,
        fences,
        calls,
        grant_ttl: TTL,
        position_ttl: TTL,
        arrival: None,
        waits_for: WaitsFor::All,
        only_looks: false,
        sleep: Duration::ZERO,
    };
    AcquireRequest {
        queue: Some(queue),
        ..REQUEST
    }
}

fn at(millis: u64) -> BootInstant {
    BootInstant::from_nanos(millis * 1_000_000)
}

fn claim_of(name: &str, token: u128) -> Claim {
    Claim {
        keys: Key::from(name).into(),
        value: OwnerToken::for_test(token, "owner"),
        is_contended: true,
    }
}

fn claim(token: u128) -> Claim {
    claim_of("k", token)
}

fn acquire(table: &LockTable, token: u128, now: BootInstant) -> Option<u64> {
    match table.acquire(&claim(token), REQUEST, now) {
        Acquired::Granted { fences, .. } => Some(fences.first.get()),
        _ => None,
    }
}

fn release(table: &LockTable, token: u128, now: BootInstant) -> Released {
    table.release(&claim(token), Release::new(AfterRelease::Nothing), now)
}

#[test]
fn second_claim_is_refused_until_first_is_released() {
    let table = LockTable::default();
    assert!(acquire(&table, 1, at(0)).is_some());
    let holder = StoredLock {
        value: claim(1).value.text(),
        remaining: Some(TTL),
        key_index: 0,
        tie: None,
    };
    assert_eq!(table.acquire(&claim(2), REQUEST, at(0)), Acquired::refused(holder));
    assert_eq!(release(&table, 2, at(0)), Released::Taken);
    assert_eq!(release(&table, 1, at(0)), Released::Done);
    assert_eq!(release(&table, 1, at(0)), Released::Missing);
    assert!(acquire(&table, 2, at(0)).is_some());
}

#[test]
fn reacquire_gets_fence_above_all_reserved_ones() {
    let table = LockTable::default();
    let first = acquire(&table, 1, at(0)).unwrap();
    assert!(acquire(&table, 1, at(0)).unwrap() > first);
    let Acquired::Granted { fences: block, .. } = table.acquire(&claim(1), waiting(1, 10), at(0)) else {
        panic!("the claim holds the lock");
    };
    assert_eq!(block.count, 10);
    assert!(acquire(&table, 1, at(0)).unwrap() >= block.first.get() + 10);
}

#[test]
fn renewal_extends_only_lease_that_claim_still_holds() {
    let table = LockTable::default();
    assert_eq!(table.renew(&claim(1), TTL, at(0)), Renewed::Missing);
    acquire(&table, 1, at(0)).unwrap();
    assert_eq!(table.renew(&claim(1), TTL, at(900)), Renewed::Extended);
    assert_eq!(table.renew(&claim(2), TTL, at(900)), Renewed::Taken);
    assert!(table.inspect("k", at(1_899)).is_some());
    assert_eq!(table.renew(&claim(1), TTL, at(1_900)), Renewed::Missing);
    assert!(acquire(&table, 2, at(1_900)).is_some());
}

#[test]
fn stalled_renewal_does_not_undo_later_one() {
    let table = LockTable::default();
    acquire(&table, 1, at(0)).unwrap();
    for now in [at(900), at(100)] {
        assert_eq!(table.renew(&claim(1), TTL, now), Renewed::Extended);
    }
    assert_eq!(acquire(&table, 2, at(1_899)), None);
}

#[test]
fn lock_can_stay_taken_after_release() {
    let table = LockTable::default();
    acquire(&table, 1, at(0)).unwrap();
    assert_eq!(
        table.release(&claim(1), Release::new(AfterRelease::TakenFor(TTL * 3)), at(0)),
        Released::Done
    );
    assert_eq!(acquire(&table, 2, at(2_999)), None);
    assert!(acquire(&table, 2, at(3_000)).is_some());
}

#[test]
fn waiters_are_listed_until_they_leave_or_expire() {
    let table = LockTable::default();
    acquire(&table, 1, at(0)).unwrap();
    let calls = |now| {
        let waiting = table.inspect("k", now).unwrap().waiting;
        waiting.iter().map(|process| process.calls).collect::<Vec<_>>()
    };
    for (token, count) in [(2, 5), (3, 1), (2, 4)] {
        let reply = table.acquire(&claim(token), waiting(count, 1), at(0));
        assert!(matches!(reply, Acquired::Refused(_)));
    }
    assert_eq!(calls(at(0)), [4, 1]);
    assert_eq!(release(&table, 3, at(0)), Released::Taken);
    assert_eq!(calls(at(0)), [4]);
    table.renew(&claim(1), TTL * 3, at(0));
    assert_eq!(calls(at(1_001)), [] as [u64; 0]);
}

#[test]
fn waiter_leaving_free_lock_keeps_other_positions() {
    let table = LockTable::default();
    acquire(&table, 1, at(0)).unwrap();
    for token in [2, 3] {
        table.acquire(&claim(token), waiting(1, 1), at(0));
    }
    release(&table, 1, at(0));
    assert_eq!(release(&table, 2, at(0)), Released::Missing);
    assert!(acquire(&table, 4, at(0)).is_none());
    acquire(&table, 3, at(0)).unwrap();
}

#[test]
fn pages_list_each_lock_with_prefix_once() {
    let table = LockTable::default();
    for number in 0..LOCKS_PER_PAGE * 2 + 1 {
        table.acquire(&claim_of(&format!("a:{number}"), 1), REQUEST, at(0));
    }
    for other in ["a", "a;", "b"] {
        table.acquire(&claim_of(other, 1), REQUEST, at(0));
    }
    let (mut names, mut pages, mut last) = (Vec::new(), 0, None);
    while let Some((page, end)) = table.list(
        "a:",
        last.as_deref().map_or(Bound::Included("a:"), Bound::Excluded),
        at(0),
    ) {
        names.extend(page.into_iter().map(|held| held.name));
        (pages, last) = (pages + 1, Some(end));
    }
    assert!(names.is_sorted() && names.iter().all(|name| name.starts_with("a:")));
    assert_eq!((names.len(), pages), (LOCKS_PER_PAGE * 2 + 1, 3));
}

#[test]
fn expired_locks_and_unused_topics_are_removed() {
    let table = LockTable::default();
    for number in 0..SWEEP_THRESHOLD * 10 {
        let name = number.to_string();
        let now = at(u64::try_from(number).unwrap() * 10);
        table.acquire(&claim_of(&name, 1), REQUEST, now);
        drop(table.subscribe(&name));
    }
    let state = table.state();
    assert!(state.locks.len().max(state.topics.len()) <= SWEEP_THRESHOLD);
}
