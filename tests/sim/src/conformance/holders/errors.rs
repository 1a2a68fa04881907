//! No memory, and keys of another type.

use super::{
    acquire, acquire_again, acquire_alone, acquire_both, acquire_for, alone, holders, inspect, positions, release,
    release_after, release_alone, renew, shared, subscribe,
};
use crate::conformance::Step::Messages;
use crate::conformance::{Case, ask};

pub(in crate::conformance) fn errors() -> Vec<Case> {
    vec![
        Case::new(
            "out of memory, a free lock is refused, and holders can be renewed and released",
            [
                acquire_for(&shared("a"), "5000"),
                acquire_for(&shared("b"), "5000"),
                ask("CONFIG SET maxmemory 1"),
                acquire_both(&alone("x"), "1"),
                renew(&[&shared("a")], &["7000"]),
                ask("PTTL lock:a"),
                release_after(&shared("b"), "8000"),
                ask("PTTL lock:a"),
                release(&shared("b")),
                ask("PTTL lock:a"),
                release(&shared("a")),
                ask("EXISTS lock:a holders"),
                acquire(&shared("c")),
                acquire_both(&alone("x"), "1"),
                ask("CONFIG SET maxmemory 0"),
                ask("EXISTS lock:a lock:b holders waiters"),
            ],
        ),
        Case::new(
            "out of memory, a lock is reserved for its first waiter, which gets it when there is memory again",
            [
                subscribe(),
                acquire_alone("x"),
                acquire(&shared("a")),
                ask("CONFIG SET maxmemory 1"),
                release_alone("x"),
                Messages,
                positions(),
                ask("GET lock:a"),
                ask("PTTL waiters"),
                acquire_again(&shared("a")),
                ask("CONFIG SET maxmemory 0"),
                acquire_again(&shared("a")),
                ask("CONFIG SET maxmemory 1"),
                acquire(&shared("b")),
                ask("CONFIG SET maxmemory 0"),
                holders(),
            ],
        ),
        Case::new(
            "a lock of another type is refused and stays as it is",
            [
                ask("RPUSH lock:b x"),
                acquire_both(&shared("a"), "1"),
                ask("EXISTS lock:a holders"),
                ask("RPUSH lock:a x"),
                acquire(&shared("a")),
                release(&shared("a")),
                inspect(),
                ask("LRANGE lock:a 0 -1"),
            ],
        ),
        Case::new(
            "a queue of another type counts as empty",
            [
                ask("SET waiters x"),
                acquire(&shared("a")),
                acquire(&shared("b")),
                acquire_both(&alone("x"), "1"),
                release(&shared("a")),
                release(&shared("b")),
                ask("EXISTS lock:a holders"),
                ask("GET waiters"),
            ],
        ),
        Case::new(
            "a set of holders of another type is replaced when the lock is free, and refused when it is taken",
            [
                ask("SET holders x"),
                acquire(&shared("a")),
                holders(),
                ask("SET holders x"),
                acquire(&shared("b")),
                release(&shared("a")),
                renew(&[&shared("a")], &["5000"]),
                inspect(),
                acquire_alone("x"),
                ask("GET holders"),
            ],
        ),
        Case::new(
            "with a stream of another type nothing is granted",
            [
                ask("RPUSH distributed-lock:fences x"),
                acquire_both(&shared("a"), "1"),
                ask("EXISTS lock:a lock:b holders holders:b waiters"),
            ],
        ),
    ]
}
