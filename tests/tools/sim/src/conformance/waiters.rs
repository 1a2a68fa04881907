//! The scripts that use the queue of waiters.

use super::Step::{Message, Messages, UntilGone};
use super::{Case, FENCES, KEYS, Step, eval, on, positions, send, subscribe, words};

/// An acquire with a ttl of 8 s. If refused, it is queued for 9 s, and a release grants it 4 s.
fn acquire(claim: &str) -> Step {
    acquire_with(claim, "1", "9000")
}

fn acquire_with(claim: &str, fences: &str, valid_for: &str) -> Step {
    let position = ["", "", "0", valid_for, "4000", fences, "2", "1", "a:granted:1"];
    eval(
        "acquire",
        &KEYS,
        &[&[claim, "8000", fences, "0", "0"], &position[..]].concat(),
    )
}

/// Stores an entry in the queue, behind those with a smaller `score`.
fn enter(score: &str, entry: &str) -> Step {
    words(&["ZADD", "waiters", score, entry])
}

fn release(claim: &str) -> Step {
    eval("release", &KEYS, &[claim, "0"])
}

/// Only the first lock has the wait queue of [`KEYS`].
fn release_batch(locks: &[&str], values: &[&str]) -> Step {
    let mut keys: Vec<_> = locks
        .iter()
        .flat_map(|lock| [lock, "no-waiters", "no-holders"])
        .collect();
    keys[1] = KEYS[1];
    keys.push(FENCES);
    eval("release_batch", &keys, values)
}

/// A lock value in this library's format.
const OURS: &str = "0-0-0-0-1 m\tf\t5";

fn hold() -> Step {
    send("SET lock:a me PX 5000")
}

pub(super) fn cases() -> Vec<Case> {
    let with_gaps = |claim| eval("release", &[&KEYS[..], &["gap"]].concat(), &[claim, "0"]);
    vec![
        Case::new(
            "the wait queue expires with its last entry",
            [
                hold(),
                acquire_with("a", "1", "60000"),
                acquire_with("b", "1", "100"),
                send("PTTL waiters"),
                acquire_with("c", "1", "200000"),
                send("PTTL waiters"),
            ],
        ),
        Case::new(
            "expired entries are removed, and their waiters can join again",
            [
                hold(),
                acquire_with("a", "1", "20"),
                acquire_with("b", "1", "20"),
                acquire("c"),
                send("SET timer x PX 30"),
                UntilGone("timer"),
                acquire("b"),
                positions(),
                send("DEL lock:a"),
                acquire("d"),
                send("GET lock:a"),
                positions(),
            ],
        ),
        Case::new(
            "an inspection counts only waiters whose entries have not expired",
            [
                hold(),
                acquire_with("a", "1", "20"),
                acquire("b one"),
                acquire("c one"),
                send("SET timer x PX 30"),
                UntilGone("timer"),
                eval("inspect", &["lock:a", "waiters"], &["1"]),
                send("DEL waiters; SET waiters x"),
                eval("inspect", &["lock:a", "waiters"], &["100"]),
            ],
        ),
        Case::new(
            "a waiter flags the value once, which stops no request of its holder",
            [
                words(&["SET", "lock:a", OURS, "PX", "5000"]),
                acquire("a"),
                acquire("b"),
                send("GET lock:a; PTTL lock:a"),
                eval("renew", &["lock:a"], &[OURS, "7000"]),
                eval("acquire_without_queue", &["lock:a", FENCES], &[OURS, "6000", "1"]),
                send("GET lock:a"),
                release(OURS),
                acquire("b"),
                send("GET lock:a"),
            ],
        ),
        Case::new(
            "a batch deletes the locks without a waiters flag, passes on the others, and reports each loss",
            [
                words(&["SET", "lock:a", OURS, "PX", "5000"]),
                acquire("a"),
                send("SET lock:b x; SET lock:c other; ZADD lock:e 1 x"),
                release_batch(
                    &["lock:a", "lock:b", "lock:c", "lock:d", "lock:e"],
                    &[OURS, "x", "x", "x", "x"],
                ),
                send("GET lock:a; GET lock:b; GET lock:c; SET lock:b x"),
                release_batch(&["lock:b", "lock:c"], &["x", "other"]),
                send("EXISTS lock:b lock:c"),
            ],
        ),
        Case::new(
            "the lock stays free during a gap for polling clients",
            [
                subscribe(),
                hold(),
                acquire("a"),
                acquire("b"),
                with_gaps("me"),
                Messages,
                send("PTTL gap; SET gap 1"),
                with_gaps("a"),
                Messages,
                acquire("c"),
                send("EXISTS lock:a; SET timer x PX 111"),
                UntilGone("timer"),
                acquire("b"),
                with_gaps("b"),
                send("GET lock:a"),
            ],
        ),
        Case::new(
            "a release skips invalid entries, and frees the lock if none is valid",
            [
                subscribe(),
                hold(),
                enter("1", "a\n1 4000 1 1 1 a:granted:1"),
                enter("2", "b"),
                enter("3", "c\n9999999999999 4000 x 1 1 a:granted:1"),
                enter("4", "me\n9999999999999 4000 1 1 1 a:granted:1"),
                release("me"),
                Messages,
                send("EXISTS lock:a waiters"),
            ],
        ),
        Case::new(
            "a successor gets the lock after older waiters, and before newer ones",
            [
                subscribe(),
                hold(),
                acquire("a"),
                eval(
                    "release",
                    &KEYS,
                    &[
                        "me",
                        "0",
                        "successor",
                        "b",
                        "0",
                        "250",
                        "0",
                        "0",
                        "1",
                        "0",
                        "a:granted:1",
                    ],
                ),
                Messages,
                acquire("c"),
                release("a"),
                Messages,
                send("GET lock:a"),
                acquire("c"),
                acquire("b"),
            ],
        ),
        Case::new(
            "a waiter's channel may contain a space",
            [
                on(1, "SUBSCRIBE free").replies(1),
                words(&["SUBSCRIBE", "my app:granted:1"]).over(2),
                hold(),
                enter("1", "a b\tc\n9999999999999 4000 1 1 1 my app:granted:1"),
                release("me"),
                Message(2),
                send("GET lock:a"),
            ],
        ),
        Case::new(
            "out of memory, a held lock still passes to the next waiter",
            [
                subscribe(),
                hold(),
                acquire("a"),
                send("CONFIG SET maxmemory 1"),
                acquire("b"),
                positions(),
                release("me"),
                Messages,
                send("GET lock:a"),
                acquire("a"),
                send("PTTL lock:a"),
                release("a"),
                Messages,
                acquire("b"),
                send("CONFIG SET maxmemory 0; EXISTS lock:a waiters"),
            ],
        ),
        Case::new(
            "a wait queue of the wrong type counts as empty",
            [
                send("SET waiters x"),
                acquire("me"),
                acquire("a"),
                eval("release", &KEYS, &["me", "3000"]),
                send("PTTL lock:a"),
                release("a"),
                release("me"),
                send("EXISTS lock:a; GET waiters; PTTL waiters"),
                acquire("a"),
            ],
        ),
    ]
}
