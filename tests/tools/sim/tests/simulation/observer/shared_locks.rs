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

    /// Tells the observer that the server granted `locks`, and that `machine` got the lease.
    fn hold(&mut self, machine: usize, guard: &LockGuard, mode: Mode, locks: &[&str]) -> HoldId {
        let fence = guard.fence().get();
        let claim = format!("token{machine} m{machine}");
        for lock in locks {
            self.observer
                .voted(0, lock.as_bytes(), claim.as_bytes(), fence..fence + 1, NOW);
            if mode != Mode::Exclusive {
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

    /// Adds one holder for each mode, in order, and runs the observer's check.
    async fn share(modes: &[Mode]) -> Self {
        let mut world = Self::new();
        for (machine, mode) in modes.iter().enumerate() {
            world.store(machine, *mode, LATER);
            world.hold(machine, &guard().await, *mode, &[LOCK]);
        }
        world.check_holders();
        world
    }

    fn check_holders(&mut self) {
        self.observer.check_holders(&[&self.server], NOW);
    }
}

fn value(machine: usize, mode: Mode) -> String {
    let claim = format!("token{machine} m{machine}\tf\t1");
    match mode {
        Mode::Exclusive => claim,
        Mode::Shared => format!("{claim}\tshared"),
        Mode::Permits(count) => format!("{claim}\t{count}"),
    }
}

/// The value of a lock that is reserved for a waiter.
fn reserved(mode: Mode) -> String {
    format!("{}\t-next", value(0, mode))
}

#[tokio::test]
async fn checker_allows_compatible_holders() {
    for modes in [
        &[Mode::Shared; 5][..],
        &[Mode::Permits(2), Mode::Permits(2)],
        // The third holder fits, because its own limit is 3.
        &[Mode::Permits(2), Mode::Permits(2), Mode::Permits(3)],
    ] {
        let world = World::share(modes).await;
        assert_violations(&world.observer, &[]);
        assert_eq!(world.observer.tally.joined, modes.len() as u64 - 1);
    }
}

#[tokio::test]
async fn checker_rejects_more_holders_than_permits() {
    for modes in [
        [Mode::Permits(2); 3],
        [Mode::Permits(3), Mode::Permits(3), Mode::Permits(2)],
    ] {
        assert_violations(&World::share(&modes).await.observer, &["too many holders"]);
    }
}

#[tokio::test]
async fn checker_rejects_conflicting_holders() {
    let mut world = World::new();
    world.send(&["SET", LOCK, &value(0, Mode::Exclusive), "PX", "5000"]);
    world.hold(0, &guard().await, Mode::Exclusive, &[LOCK]);
    world.hold(1, &guard().await, Mode::Shared, &[LOCK]);
    assert_violations(&world.observer, &["two holders at once"]);
    world.check_holders();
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
async fn checker_requires_increasing_fences_only_for_conflicting_holders() {
    let (first, second, third) = (guard().await, guard().await, guard().await);
    let mut world = World::new();
    // Shared holders may get their fencing tokens in any order.
    for (machine, guard) in [(0, &third), (1, &first)] {
        let id = world.hold(machine, guard, Mode::Shared, &[LOCK]);
        world.observer.ended(id, || NOW);
    }
    assert_violations(&world.observer, &[]);
    world.hold(2, &second, Mode::Exclusive, &[LOCK]);
    assert_violations(&world.observer, &["fences do not increase"]);
}

#[tokio::test]
async fn checker_rejects_holder_that_expired_on_server() {
    let mut world = World::new();
    world.store(0, Mode::Shared, LATER);
    world.store(1, Mode::Shared, "1000");
    world.hold(0, &guard().await, Mode::Shared, &[LOCK]);
    world.hold(1, &guard().await, Mode::Shared, &[LOCK]);
    world.check_holders();
    assert_violations(&world.observer, &["hold 1 of `k0` is valid"]);
}

#[tokio::test]
async fn checker_requires_every_lock_of_multi_key_lease() {
    for (stored, violations) in [
        (&[LOCK, OTHER_LOCK][..], &[][..]),
        (&[LOCK], &["hold 0 of `k1` is valid"]),
    ] {
        let guard = LockManager::in_memory().lock_all(["k0", "k1"]).acquire().await.unwrap();
        let mut world = World::new();
        for lock in stored {
            world.send(&["SET", lock, &value(0, Mode::Exclusive), "PX", "5000"]);
        }
        world.hold(0, &guard, Mode::Exclusive, &[LOCK, OTHER_LOCK]);
        world.check_holders();
        assert_violations(&world.observer, violations);
    }
    let guard = LockManager::in_memory().lock_all(["k0", "k1"]).acquire().await.unwrap();
    let mut world = World::new();
    world.hold(0, &guard, Mode::Exclusive, &[LOCK]);
    assert_violations(&world.observer, &["not granted by enough servers"]);
}

#[tokio::test]
async fn reserved_lock_does_not_count_as_hold() {
    for mode in [Mode::Exclusive, Mode::Shared] {
        let mut world = World::new();
        world.send(&["SET", LOCK, &reserved(mode), "PX", "200"]);
        world.hold(0, &guard().await, mode, &[LOCK]);
        world.check_holders();
        assert_violations(&world.observer, &["a valid lease is not stored"]);
    }
}

#[test]
fn checker_allows_only_short_reservations() {
    for (ttl, violations) in [
        ("10500", &[][..]),
        ("10501", &["`lock:k0` on s1 lives for Some(10501)", "`lock:k0` is left"]),
    ] {
        for mode in [Mode::Exclusive, Mode::Shared] {
            let mut world = World::new();
            world.send(&["SET", LOCK, &reserved(mode), "PX", ttl]);
            let servers = [&world.server];
            world.observer.check_ttls(&servers, Duration::from_secs(5), NOW);
            world.observer.check_leftovers(&servers, Duration::ZERO, NOW);
            assert_violations(&world.observer, violations);
        }
    }
}

#[test]
fn checker_rejects_leftover_or_non_expiring_holder_set() {
    let second = Duration::from_secs(5);
    let mut world = World::new();
    world.store(0, Mode::Shared, LATER);
    world.observer.check_ttls(&[&world.server], second, NOW);
    assert_violations(&world.observer, &[]);
    world.send(&["DEL", HOLDERS]);
    world.send(&["ZADD", HOLDERS, LATER, &value(0, Mode::Shared)]);
    world.observer.check_ttls(&[&world.server], second, NOW);
    assert_violations(&world.observer, &["holders:{0}:k0` on s1 lives for None"]);

    // A leftover lock and its holder set count as one violation.
    let mut world = World::new();
    world.store(0, Mode::Shared, LATER);
    world.observer.check_leftovers(&[&world.server], Duration::ZERO, NOW);
    assert_violations(&world.observer, &["`lock:k0` is left"]);
    let mut world = World::new();
    world.store(0, Mode::Shared, LATER);
    world.send(&["DEL", LOCK]);
    world.observer.check_leftovers(&[&world.server], Duration::ZERO, NOW);
    assert_violations(&world.observer, &["holders:{0}:k0` is left"]);
}
