//! A free lock that is reserved for the first waiter, because a release cannot grant it to that
//! waiter.

use super::{
    KEYS, acquire, acquire_again, acquire_alone, acquire_both, alone, holders, inspect, pause, permits, positions,
    release, release_alone, renew, request, shared, subscribe, try_acquire,
};
use crate::conformance::Step::{Message, UntilGone};
use crate::conformance::{Case, Step, ask, eval, words};

/// `x` has the lock, and `a` waits to share it. Then `x` releases the lock.
fn reserve() -> [Step; 5] {
    [
        subscribe(),
        acquire_alone("x"),
        acquire(&shared("a")),
        release_alone("x"),
        Message(1),
    ]
}

/// The same with another waiter behind `a`. `next`: its request.
fn reserve_before(next: Step) -> [Step; 6] {
    let [subscribe, acquire, wait, release, message] = reserve();
    [subscribe, acquire, wait, next, release, message]
}

/// The lock, and for how long it is reserved.
fn lock() -> [Step; 2] {
    [ask("GET lock:a"), ask("PTTL lock:a")]
}

pub(in crate::conformance) fn reserved() -> Vec<Case> {
    let case = |name, steps: Vec<Vec<Step>>| Case::new(name, steps.into_iter().flatten());
    vec![
        case(
            "a reserved lock is refused to new claims, and the notified waiter takes it",
            vec![
                reserve().into(),
                lock().into(),
                vec![
                    words(&["SET", "lock:a", &alone("y"), "NX", "PX", "8000"]),
                    eval("acquire", &KEYS[..2], &[&alone("y"), "8000", "1"]),
                    // The waiter may be dead. So its position is valid for a shorter time now.
                    try_acquire(&permits("c", 2)),
                    acquire_alone("y"),
                    inspect(),
                    renew(&[&shared("a")], &["5000"]),
                    acquire_again(&shared("a")),
                    ask("GET lock:a"),
                    ask("PTTL lock:a"),
                    holders(),
                    positions(),
                ],
            ],
        ),
        case(
            "a claim that can share a reserved lock with its waiter takes it, and the waiter joins",
            vec![
                reserve().into(),
                vec![
                    try_acquire(&shared("b")),
                    ask("GET lock:a"),
                    acquire_again(&shared("a")),
                    holders(),
                ],
            ],
        ),
        case(
            "a waiter that gives up passes on the lock that is reserved for it",
            vec![
                reserve_before(acquire_alone("y")).into(),
                vec![
                    release(&shared("a")),
                    Message(1),
                    ask("GET lock:a"),
                    ask("PTTL lock:a"),
                    ask("EXISTS waiters"),
                ],
            ],
        ),
        case(
            "if nobody else waits, the reserved lock is free after its waiter has given up",
            vec![
                reserve().into(),
                vec![release(&shared("a")), Message(1), ask("EXISTS lock:a waiters")],
            ],
        ),
        case(
            "a claim for several locks gives up the one that is reserved for it, by each kind of release",
            vec![
                vec![
                    subscribe(),
                    acquire_alone("x"),
                    acquire_both(&alone("a"), "1"),
                    acquire_both(&alone("b"), "1"),
                    acquire_alone("y"),
                    release_alone("x"),
                    Message(1),
                ],
                lock().into(),
                vec![release_alone("a"), Message(1)],
                lock().into(),
                vec![
                    ask("SET lock:b you PX 5000"),
                    acquire_both(&alone("b"), "2"),
                    Message(1),
                    ask("GET lock:a"),
                    ask("EXISTS waiters"),
                ],
            ],
        ),
        case(
            "a waiter that gives up behind the first one leaves the lock reserved",
            vec![
                reserve_before(acquire(&permits("b", 2))).into(),
                vec![release(&permits("b", 2)), Message(1)],
                lock().into(),
                vec![
                    acquire_alone("y"),
                    release_alone("y"),
                    ask("PUBLISH free last"),
                    Message(1),
                    positions(),
                ],
            ],
        ),
        case(
            "a reservation that nobody takes ends, and the next request of the second waiter gets the lock",
            vec![
                reserve_before(acquire(&shared("b"))).into(),
                vec![
                    Message(1),
                    UntilGone("lock:a"),
                    acquire_again(&shared("b")),
                    holders(),
                    positions(),
                ],
            ],
        ),
        case(
            "a waiter that wants the lock alone gets it only after the position of the first waiter",
            vec![
                vec![
                    subscribe(),
                    acquire_alone("x"),
                    request(&KEYS, &shared("a"), "8000", "300", "1"),
                    acquire_alone("y"),
                    release_alone("x"),
                    Message(1),
                    UntilGone("lock:a"),
                    // Reserved once more.
                    acquire_alone("y"),
                    Message(1),
                ],
                lock().into(),
                vec![UntilGone("lock:a"), acquire_alone("y"), ask("EXISTS waiters")],
            ],
        ),
        case(
            "a reserved lock goes to the next waiter when the position of the first one is over",
            vec![
                vec![
                    subscribe(),
                    acquire_alone("x"),
                    request(&KEYS, &shared("a"), "8000", "20", "1"),
                    acquire_alone("y"),
                    release_alone("x"),
                    Message(1),
                ],
                pause().into(),
                vec![acquire(&shared("b")), Message(1), ask("GET lock:a"), positions()],
            ],
        ),
        case(
            "a forced release of a reserved lock ends the position of its waiter",
            vec![
                reserve_before(acquire_alone("y")).into(),
                vec![
                    eval(
                        "release",
                        &KEYS[..3],
                        &[&format!("{}\t-next", shared("a")), "0", "free"],
                    ),
                    Message(1),
                    ask("GET lock:a"),
                    ask("EXISTS waiters"),
                ],
            ],
        ),
    ]
}
