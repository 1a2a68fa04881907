//! Claims that want several locks.

use super::{
    BOTH, KEYS, acquire, acquire_alone, acquire_both, acquire_for, alone, holders, permits, positions, release, renew,
    request, request_after, shared, subscribe,
};
use crate::conformance::Step::{Messages, UntilGone};
use crate::conformance::{As, Case, ask, eval};

pub(in crate::conformance) fn several_locks() -> Vec<Case> {
    vec![
        Case::new(
            "a claim that is refused by the second lock keeps a position on each lock that has refused it",
            [
                subscribe(),
                ask("SET lock:b you PX 5000"),
                acquire_both(&alone("a"), "1"),
                ask("EXISTS lock:a waiters"),
                ask("ZRANGE waiters:b 0 -1").compared(As::WithoutTimes),
                ask("SET lock:a you PX 3000"),
                ask("DEL lock:b"),
                acquire_both(&alone("a"), "2"),
                Messages,
                positions(),
                ask("GET lock:b"),
                eval("release", &KEYS, &["you", "0", "free"]),
                Messages,
                ask("GET lock:a"),
                acquire_alone("x"),
                acquire_both(&alone("a"), "3"),
                ask("MGET lock:a lock:b"),
                positions(),
            ],
        ),
        Case::new(
            "a claim that shares joins a queue before those who have waited for a shorter time",
            [
                ask("SET lock:a you PX 5000"),
                request_after(&KEYS, &shared("a"), ["8000", "9000", "1", "2000"]),
                acquire_alone("x"),
                request_after(&KEYS, &shared("b"), ["8000", "9000", "1", "500"]),
                acquire_alone("y"),
                request_after(&KEYS, &shared("c"), ["8000", "9000", "1", "1500"]),
                request_after(&KEYS, &shared("d"), ["8000", "9000", "1", "3000"]),
                positions(),
                // A shorter time does not move a claim back.
                request_after(&KEYS, &shared("d"), ["8000", "9000", "2", "100"]),
                positions(),
            ],
        ),
        Case::new(
            "a claim outside the queue passes a writer only if it has waited longer",
            [
                acquire(&shared("a")),
                acquire_alone("x"),
                request_after(&KEYS, &shared("b"), ["8000", "0", "1", "500"]),
                request_after(&KEYS, &shared("c"), ["8000", "0", "1", "0"]),
                positions(),
            ],
        ),
        Case::new(
            "a holder that asks again with a shorter time leaves the lock taken only for that time",
            [
                acquire(&shared("a")),
                acquire_for(&shared("b"), "6000"),
                acquire_for(&shared("a"), "3000"),
                ask("PTTL lock:a"),
                acquire_for(&shared("b"), "20"),
                ask("PTTL lock:a"),
                ask("PTTL holders"),
                acquire_for(&shared("a"), "20"),
                UntilGone("lock:a"),
                // It got its ttl a moment after the lock.
                UntilGone("holders"),
                acquire_alone("x"),
                release(&shared("a")),
                renew(&[&shared("a")], &["5000"]),
            ],
        ),
        Case::new(
            "a claim that does not wait joins no queue, and gets none of the locks",
            [
                ask("SET lock:b you PX 5000"),
                request(&BOTH, &alone("a"), "8000", "0", "1"),
                ask("EXISTS lock:a waiters waiters:b"),
            ],
        ),
        Case::new(
            "a claim may share one lock and be the first holder of another",
            [
                acquire(&shared("a")),
                acquire_both(&shared("b"), "1"),
                ask("MGET lock:a lock:b"),
                holders(),
                ask("ZRANGE holders:b 0 -1"),
                ask("PTTL holders:b"),
                acquire_both(&alone("c"), "1"),
                acquire_both(&permits("d", 3), "1"),
            ],
        ),
    ]
}
