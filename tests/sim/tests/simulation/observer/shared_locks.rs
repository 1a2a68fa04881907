//! Locks with several holders, and leases on several locks.

use std::time::Duration;

use lock_runtime::{LockGuard, LockManager};
use lock_sim::observer::{HoldId, Mode, Observer};

use lock_sim::server::{Server, ServerClock, SessionId};

use super::{assert_violations, guard, start};

const LOCK: &str = "lock:k0";
const OTHER_LOCK: &str = "lock:k1";
const HOLDERS: &str = "lock:distributed-lock:holders:{0}:k0";
const NOW: Duration = Duration::from_millis(5);
/// A score that is far in the future.
const LATER: &str = "4000000000000";

/// One server, and the observer of a run with it.
struct World {
    server: Server,
    session: SessionId,
    observer: Observer,
}

impl World {
    fn new() -> Self {
        let (server, session) = start(ServerClock::default());
        Self {
            server,
            session,
            observer: Observer::new(1, false, false),
        }
    }

    fn send(&mut self, command: &[&str]) {
        let command: Vec<_> = command.iter().map(|word| word.as_bytes().to_vec()).collect();
        self.server.execute(self.session, &command, NOW);
    }

    /// The server has granted these locks, and the process of the machine has got the lease.
    fn hold(&mut self, machine: usize, guard: &LockGuard, mode: Mode, locks: &[&str]) -> HoldId {
        let fence = guard.fence().get();
        let claim = format!("token{machine} m{machine}");
        for lock in locks {
            self.observer
                .voted(0, lock.as_bytes(), claim.as_bytes(), fence..fence + 1, NOW);
            if mode != Mode::Alone {
                self.observer.joined(lock.as_bytes(), claim.as_bytes());
            }
        }
        self.observer.granted(machine, guard.lease(), mode, NOW, NOW)
    }

    /// Stores a claim as one of several holders.
    fn store(&mut self, machine: usize, mode: Mode, until: &str) {
        self.send(&["SET", LOCK, &value(machine, mode), "NX", "PX", "5000"]);
        self.send(&["ZADD", HOLDERS, until, &value(machine, mode)]);
        self.send(&["PEXPIRE", HOLDERS, "5000"]);
    }

    /// Lets claims with these modes hold the lock, one after the other, and compares them with the
    /// server.
    async fn share(modes: &[Mode]) -> Self {
        let mut world = Self::new();
        for (machine, mode) in modes.iter().enumerate() {
            world.store(machine, *mode, LATER);
            world.hold(machine, &guard().await, *mode, &[LOCK]);
        }
        world.compare();
        world
    }

    fn compare(&mut self) {
        self.observer.compare(&[&self.server], NOW);
    }
}

fn value(machine: usize, mode: Mode) -> String {
    let claim = format!("token{machine} m{machine}\tf\t1");
    match mode {
        Mode::Alone => claim,
        Mode::Shared => format!("{claim}\tshared"),
        Mode::Permits(count) => format!("{claim}\t{count}"),
    }
}

/// The value of a lock that is reserved for a waiter.
fn reserved(mode: Mode) -> String {
    format!("{}\t-next", value(0, mode))
}

#[tokio::test]
async fn claims_that_can_share_a_lock_may_hold_it_together() {
    for modes in [
        &[Mode::Shared; 5][..],
        &[Mode::Permits(2), Mode::Permits(2)],
        // The last one allows more holders than the others.
        &[Mode::Permits(2), Mode::Permits(2), Mode::Permits(3)],
    ] {
        let world = World::share(modes).await;
        assert_violations(&world.observer, &[]);
        assert_eq!(world.observer.tally.joined, modes.len() as u64 - 1);
    }
}

#[tokio::test]
async fn one_holder_too_many_is_wrong() {
    for modes in [
        [Mode::Permits(2); 3],
        [Mode::Permits(3), Mode::Permits(3), Mode::Permits(2)],
    ] {
        assert_violations(&World::share(&modes).await.observer, &["too many holders"]);
    }
}

#[tokio::test]
async fn holders_that_exclude_each_other_are_wrong() {
    let mut world = World::new();
    world.send(&["SET", LOCK, &value(0, Mode::Alone), "PX", "5000"]);
    world.hold(0, &guard().await, Mode::Alone, &[LOCK]);
    world.hold(1, &guard().await, Mode::Shared, &[LOCK]);
    assert_violations(&world.observer, &["two holders at once"]);
    world.compare();
    assert_violations(
        &world.observer,
        &[
            "two holders at once",
            "two holders at once",
            "a valid lease is not stored",
        ],
    );

    let world = World::share(&[Mode::Shared, Mode::Permits(9)]).await;
    assert_violations(&world.observer, &["two holders at once"; 2]);
}

#[tokio::test]
async fn fences_grow_between_claims_that_exclude_each_other() {
    let (first, second, third) = (guard().await, guard().await, guard().await);
    let mut world = World::new();
    // Two that share the lock may have their fencing tokens in any order.
    for (machine, guard) in [(0, &third), (1, &first)] {
        let id = world.hold(machine, guard, Mode::Shared, &[LOCK]);
        world.observer.ended(id, || NOW);
    }
    assert_violations(&world.observer, &[]);
    world.hold(2, &second, Mode::Alone, &[LOCK]);
    assert_violations(&world.observer, &["fences do not grow"]);
}

#[tokio::test]
async fn a_holder_whose_time_is_over_on_the_server_is_not_stored() {
    let mut world = World::new();
    world.store(0, Mode::Shared, LATER);
    world.store(1, Mode::Shared, "1000");
    world.hold(0, &guard().await, Mode::Shared, &[LOCK]);
    world.hold(1, &guard().await, Mode::Shared, &[LOCK]);
    world.compare();
    assert_violations(&world.observer, &["hold 1 of `k0` is valid"]);
}

#[tokio::test]
async fn a_lease_on_several_locks_must_have_each_of_them() {
    for (stored, wrong) in [
        (&[LOCK, OTHER_LOCK][..], &[][..]),
        (&[LOCK], &["hold 0 of `k1` is valid"]),
    ] {
        let guard = LockManager::in_memory().lock_all(["k0", "k1"]).acquire().await.unwrap();
        let mut world = World::new();
        for lock in stored {
            world.send(&["SET", lock, &value(0, Mode::Alone), "PX", "5000"]);
        }
        world.hold(0, &guard, Mode::Alone, &[LOCK, OTHER_LOCK]);
        world.compare();
        assert_violations(&world.observer, wrong);
    }
    let guard = LockManager::in_memory().lock_all(["k0", "k1"]).acquire().await.unwrap();
    let mut world = World::new();
    world.hold(0, &guard, Mode::Alone, &[LOCK]);
    assert_violations(&world.observer, &["not granted by enough servers"]);
}

#[tokio::test]
async fn a_reserved_lock_is_no_hold() {
    for mode in [Mode::Alone, Mode::Shared] {
        let mut world = World::new();
        world.send(&["SET", LOCK, &reserved(mode), "PX", "200"]);
        world.hold(0, &guard().await, mode, &[LOCK]);
        world.compare();
        assert_violations(&world.observer, &["a valid lease is not stored"]);
    }
}

#[test]
fn a_reserved_lock_may_be_left_for_a_moment() {
    for (ttl, wrong) in [
        ("10500", &[][..]),
        ("10501", &["`lock:k0` on s1 lives for Some(10501)", "`lock:k0` is left"]),
    ] {
        for mode in [Mode::Alone, Mode::Shared] {
            let mut world = World::new();
            world.send(&["SET", LOCK, &reserved(mode), "PX", ttl]);
            let servers = [&world.server];
            world.observer.no_lock_forever(&servers, Duration::from_secs(5), NOW);
            world.observer.nothing_left(&servers, Duration::ZERO, NOW);
            assert_violations(&world.observer, wrong);
        }
    }
}

#[test]
fn holders_must_have_a_time_to_live_and_must_not_be_left() {
    let second = Duration::from_secs(5);
    let mut world = World::new();
    world.store(0, Mode::Shared, LATER);
    world.observer.no_lock_forever(&[&world.server], second, NOW);
    assert_violations(&world.observer, &[]);
    world.send(&["DEL", HOLDERS]);
    world.send(&["ZADD", HOLDERS, LATER, &value(0, Mode::Shared)]);
    world.observer.no_lock_forever(&[&world.server], second, NOW);
    assert_violations(&world.observer, &["holders:{0}:k0` on s1 lives for None"]);

    // The lock is left, and its holders belong to it.
    let mut world = World::new();
    world.store(0, Mode::Shared, LATER);
    world.observer.nothing_left(&[&world.server], Duration::ZERO, NOW);
    assert_violations(&world.observer, &["`lock:k0` is left"]);
    let mut world = World::new();
    world.store(0, Mode::Shared, LATER);
    world.send(&["DEL", LOCK]);
    world.observer.nothing_left(&[&world.server], Duration::ZERO, NOW);
    assert_violations(&world.observer, &["holders:{0}:k0` is left"]);
}
