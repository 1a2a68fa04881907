//! Claims that wait for a lock with several holders.

use super::{
    KEYS, acquire, acquire_again, acquire_alone, holders, pause, permits, positions, release, release_alone, request,
    shared, subscribe,
};
use crate::conformance::Step::{Messages, UntilGone};
use crate::conformance::{Case, ask, words};

pub(in crate::conformance) fn queue() -> Vec<Case> {
    vec![
        Case::new(
            "a free lock is reserved for the waiters that were notified, and no other claim gets it from the queue",
            [
                subscribe(),
                acquire_alone("x"),
                acquire(&shared("a")),
                acquire(&shared("b")),
                acquire_alone("y"),
                acquire(&shared("c")),
                release_alone("x"),
                Messages,
                positions(),
                acquire_alone("y"),
                acquire_again(&shared("c")),
                acquire_again(&shared("b")),
                acquire_again(&shared("a")),
                ask("GET lock:a"),
                holders(),
                positions(),
            ],
        ),
        Case::new(
            "a lock is not reserved for a waiter whose position is over",
            [
                acquire_alone("x"),
                request(&KEYS, &shared("a"), "8000", "20", "1"),
                // The position of `a` is in its way for this time.
                request(&KEYS, &shared("b"), "8000", "20", "1"),
                release_alone("x"),
            ]
            .into_iter()
            .chain(pause())
            .chain([acquire(&permits("c", 2)), ask("EXISTS waiters"), holders()]),
        ),
        Case::new(
            "an expired lock goes to the first waiter, if that one wants it alone",
            [
                subscribe(),
                ask("SET lock:a me PX 30"),
                words(&["ZADD", "waiters", "1", "gone\n1 4000 1 1 1 a:granted:1"]),
                ask("ZADD waiters 2 nonsense"),
                acquire_alone("x"),
                acquire(&shared("a")),
                UntilGone("lock:a"),
                acquire(&shared("b")),
                Messages,
                ask("GET lock:a"),
                positions(),
            ],
        ),
        Case::new(
            "an expired lock goes to the claim that asks, if only those wait before it that it can share the lock with",
            [
                ask("SET lock:a me PX 30"),
                acquire(&permits("a", 3)),
                acquire(&permits("b", 3)),
                acquire(&permits("c", 3)),
                acquire(&permits("d", 3)),
                UntilGone("lock:a"),
                acquire_again(&permits("d", 3)),
                acquire_again(&permits("c", 3)),
                acquire_again(&permits("d", 3)),
                acquire_again(&permits("b", 3)),
                acquire_again(&permits("a", 3)),
                acquire_again(&permits("d", 3)),
                positions(),
                holders(),
            ],
        ),
        Case::new(
            "a waiter that gets an expired lock notifies those behind it that can share it",
            [
                subscribe(),
                ask("SET lock:a me PX 30"),
                acquire(&permits("a", 2)),
                acquire(&permits("b", 2)),
                acquire(&permits("c", 2)),
                UntilGone("lock:a"),
                acquire_again(&permits("a", 2)),
                Messages,
                acquire_again(&permits("b", 2)),
                Messages,
            ],
        ),
        Case::new(
            "a release notifies as many waiters as there are free permits",
            [
                subscribe(),
                acquire(&permits("a", 2)),
                acquire(&permits("b", 2)),
                acquire(&permits("c", 2)),
                acquire(&permits("d", 2)),
                release(&permits("a", 2)),
                Messages,
                release(&permits("b", 2)),
                Messages,
                ask("GET lock:a"),
                ask("EXISTS holders"),
                Messages,
            ],
        ),
        Case::new(
            "a claim that gives up ends its position, and notifies those behind it",
            [
                subscribe(),
                acquire(&shared("a")),
                acquire(&permits("b", 2)),
                acquire(&shared("c")),
                release(&permits("b", 2)),
                Messages,
                positions(),
                ask("DEL lock:a"),
                acquire(&permits("b", 2)),
                release(&shared("c")),
                Messages,
                positions(),
                release(&permits("b", 2)),
                Messages,
                ask("EXISTS lock:a waiters"),
            ],
        ),
        Case::new(
            "a claim that gives up while another one holds the lock alone ends only its position",
            [
                subscribe(),
                acquire_alone("x"),
                acquire(&shared("a")),
                acquire(&shared("b")),
                release(&shared("a")),
                release(&shared("a")),
                positions(),
                ask("PTTL lock:a"),
                Messages,
            ],
        ),
    ]
}
