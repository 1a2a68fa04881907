//! The scripts that use the queue of waiters.

use super::Step::{Message, Messages, UntilGone};
use super::{As, Case, Step, ask, eval, on, words, xadd};

const FENCES: &str = "distributed-lock:fences";
const KEYS: [&str; 4] = ["lock:a", "waiters", "holders", FENCES];

/// An acquire with a ttl of 8 s. A later grant has 4 s, the queue position is valid for 9 s, and
/// the channel is `a:granted:1`.
fn acquire(claim: &str) -> Step {
    acquire_with(claim, "1", "9000")
}

fn acquire_with(claim: &str, fences: &str, valid_for: &str) -> Step {
    let position = ["", "1", "0", valid_for, "4000", fences, "2", "1", "a:granted:1"];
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
    eval("release", &KEYS, &[claim, "0", "free"])
}

/// The release of a claim that has lost the lock, or whose earlier release has deleted it.
fn grant_next() -> Step {
    release("gone")
}

/// A value of this library.
const OURS: &str = "0-0-0-0-1 m\tf\t5";

fn hold() -> Step {
    ask("SET lock:a me PX 5000")
}

/// The queue, without the times until which its positions are valid.
fn positions() -> Step {
    ask("ZRANGE waiters 0 -1").compared(As::WithoutTimes)
}

fn subscribe() -> Step {
    on(1, "SUBSCRIBE a:granted:1 free").replies(2)
}

pub(super) fn queue() -> Vec<Case> {
    vec![
        Case::new(
            "the queue lives as long as its longest position",
            [
                hold(),
                acquire_with("a", "1", "60000"),
                acquire_with("b", "1", "100"),
                ask("PTTL waiters"),
                acquire_with("c", "1", "200000"),
                ask("PTTL waiters"),
            ],
        ),
        Case::new(
            "a claim that has the lock is granted it again, with another fence and the whole time, and leaves the queue",
            [
                ask("SET lock:a me PX 1000"),
                enter("1", "me\n9999999999999 4000 1 1 1 a:granted:1"),
                acquire("me"),
                acquire("me"),
                ask("PTTL lock:a"),
                ask("EXISTS waiters"),
            ],
        ),
        Case::new(
            "an expired lock goes to the first waiter, whichever claim asks",
            [
                subscribe(),
                ask("SET lock:a me PX 30"),
                acquire("a"),
                acquire("b"),
                UntilGone("lock:a"),
                acquire("c"),
                Messages,
                ask("GET lock:a"),
                positions(),
            ],
        ),
        Case::new(
            "the first waiter takes a free lock itself",
            [
                ask("SET lock:a me PX 30"),
                acquire("a"),
                acquire("b"),
                UntilGone("lock:a"),
                acquire("a"),
                ask("PTTL lock:a"),
                positions(),
            ],
        ),
        Case::new(
            "expired positions are removed, and another request joins the queue again",
            [
                hold(),
                acquire_with("a", "1", "20"),
                acquire_with("b", "1", "20"),
                acquire("c"),
                ask("SET timer x PX 30"),
                UntilGone("timer"),
                acquire("b"),
                positions(),
                ask("DEL lock:a"),
                acquire("d"),
                ask("GET lock:a"),
                positions(),
            ],
        ),
        Case::new(
            "a claim keeps its position and its lock when the time in its value changes",
            [
                ask("SET lock:a me PX 30"),
                acquire("a one"),
                acquire("b one"),
                acquire("a two"),
                positions(),
                UntilGone("lock:a"),
                acquire("c one"),
                ask("GET lock:a"),
                acquire("a three"),
                ask("GET lock:a"),
                release("b two"),
                positions(),
                release("a four"),
                ask("GET lock:a"),
            ],
        ),
        Case::new(
            "an inspection names the processes that wait, unless their positions are over",
            [
                hold(),
                acquire_with("a", "1", "20"),
                acquire("b one"),
                acquire("c one"),
                ask("SET timer x PX 30"),
                UntilGone("timer"),
                eval("inspect", &["lock:a", "waiters"], &["1"]),
                ask("DEL waiters"),
                ask("SET waiters x"),
                eval("inspect", &["lock:a", "waiters"], &["100"]),
            ],
        ),
        Case::new(
            "an acquire and a later grant reserve as many fences as the claim has asked for",
            [
                xadd(FENCES, "4000000000000-0"),
                acquire_with("me", "3", "9000").compared(As::Exact),
                acquire_with("a", "5", "9000"),
                release("me"),
                xadd(FENCES, "*").compared(As::Exact),
                acquire_with("a", "2", "9000").compared(As::Exact),
                xadd(FENCES, "*").compared(As::Exact),
            ],
        ),
    ]
}

pub(super) fn releases() -> Vec<Case> {
    let with_gaps = |claim| eval("release", &[&KEYS[..], &["gap"]].concat(), &[claim, "0", "free"]);
    vec![
        Case::new(
            "a waiter marks a value of this library once, and keeps its expiry; only the conditional delete fails then",
            [
                words(&["SET", "lock:a", OURS, "PX", "5000"]),
                acquire("a"),
                acquire("b"),
                ask("GET lock:a"),
                ask("PTTL lock:a"),
                ask("SET other x"),
                eval("delete_if_equal", &["lock:a", "other"], &[OURS, "x"]),
                eval("renew", &["lock:a"], &[OURS, "7000"]),
                eval("acquire_without_queue", &["lock:a", FENCES], &[OURS, "6000", "1"]),
                ask("GET lock:a"),
                release(OURS),
                acquire("b"),
                ask("GET lock:a"),
            ],
        ),
        Case::new(
            "when a gap is due, the lock stays free until it ends",
            [
                subscribe(),
                hold(),
                acquire("a"),
                acquire("b"),
                with_gaps("me"),
                Messages,
                ask("PTTL gap"),
                ask("SET gap 1"),
                with_gaps("a"),
                Messages,
                acquire("c"),
                ask("EXISTS lock:a"),
                ask("SET timer x PX 111"),
                UntilGone("timer"),
                acquire("b"),
                with_gaps("b"),
                ask("GET lock:a"),
            ],
        ),
        Case::new(
            "a release gives the lock to the first waiter, with the ttl of a grant, and notifies it",
            [
                subscribe(),
                hold(),
                acquire("a"),
                acquire("b"),
                release("me"),
                Messages,
                ask("GET lock:a"),
                ask("PTTL lock:a"),
                positions(),
                release("me"),
                release("a"),
                Messages,
                release("b"),
                Messages,
                ask("EXISTS lock:a waiters"),
            ],
        ),
        Case::new(
            "a release skips invalid positions, and deletes the lock if there is no valid one",
            [
                subscribe(),
                hold(),
                enter("1", "a\n1 4000 1 1 1 a:granted:1"),
                enter("2", "b"),
                enter("3", "c\n9999999999999 4000 x 1 1 a:granted:1"),
                enter("4", "me\n9999999999999 4000 1 1 1 a:granted:1"),
                release("me"),
                Messages,
                ask("EXISTS lock:a waiters"),
            ],
        ),
        Case::new(
            "a successor gets the lock after older waiters, and before later ones",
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
                        "free",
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
                ask("GET lock:a"),
                acquire("c"),
                acquire("b"),
            ],
        ),
        Case::new(
            "a release without a channel notifies nobody",
            [
                on(1, "SUBSCRIBE free"),
                ask("SET lock:a me PX 5000"),
                eval("release_without_queue", &["lock:a"], &["me", "0", ""]),
                Messages,
            ],
        ),
        Case::new(
            "a waiter's channel may have a space",
            [
                on(1, "SUBSCRIBE free").replies(1),
                words(&["SUBSCRIBE", "my app:granted:1"]).over(2),
                hold(),
                enter("1", "a b\tc\n9999999999999 4000 1 1 1 my app:granted:1"),
                release("me"),
                Message(2),
                ask("GET lock:a"),
            ],
        ),
        Case::new(
            "a release that finds no lock passes it to the first waiter",
            [
                hold(),
                acquire("a"),
                ask("DEL lock:a"),
                release("b"),
                positions(),
                release("a"),
                ask("EXISTS lock:a waiters"),
            ],
        ),
    ]
}

pub(super) fn grants() -> Vec<Case> {
    vec![
        Case::new(
            "a lock that is taken again goes to nobody else",
            [
                subscribe(),
                hold(),
                acquire("a"),
                grant_next(),
                ask("GET lock:a"),
                positions(),
                ask("DEL lock:a"),
                ask("RPUSH lock:a x"),
                grant_next(),
                positions(),
                Messages,
            ],
        ),
        Case::new(
            "out of memory, the first waiter gets the lock, too",
            [
                subscribe(),
                hold(),
                acquire("a"),
                ask("CONFIG SET maxmemory 1"),
                ask("DEL lock:a"),
                grant_next(),
                Messages,
                ask("GET lock:a"),
                ask("CONFIG SET maxmemory 0"),
            ],
        ),
        Case::new(
            "with a stream of another type nobody gets the lock, and the first waiter is notified",
            [
                subscribe(),
                hold(),
                acquire("a"),
                ask("DEL lock:a"),
                ask("RPUSH distributed-lock:fences x"),
                grant_next(),
                Messages,
                ask("EXISTS lock:a waiters"),
            ],
        ),
    ]
}

pub(super) fn errors() -> Vec<Case> {
    vec![
        Case::new(
            "out of memory, a held lock still passes from one waiter to the next",
            [
                subscribe(),
                hold(),
                acquire("a"),
                ask("CONFIG SET maxmemory 1"),
                acquire("b"),
                positions(),
                release("me"),
                Messages,
                ask("GET lock:a"),
                acquire("a"),
                ask("PTTL lock:a"),
                release("a"),
                Messages,
                acquire("b"),
                ask("CONFIG SET maxmemory 0"),
                ask("EXISTS lock:a waiters"),
            ],
        ),
        Case::new(
            "a lock of another type is refused and stays as it is, and a release ends the position",
            [
                hold(),
                acquire("a"),
                ask("DEL lock:a"),
                ask("RPUSH lock:a x"),
                acquire("a"),
                positions(),
                release("a"),
                ask("EXISTS lock:a waiters"),
            ],
        ),
        Case::new(
            "a queue of another type counts as empty",
            [
                ask("SET waiters x"),
                acquire("me"),
                acquire("a"),
                eval("release", &KEYS, &["me", "3000", "free"]),
                ask("PTTL lock:a"),
                release("a"),
                release("me"),
                ask("EXISTS lock:a"),
                ask("GET waiters"),
                ask("PTTL waiters"),
                acquire("a"),
            ],
        ),
        Case::new(
            "with a stream of another type nothing is granted, and the first waiter is notified",
            [
                subscribe(),
                hold(),
                acquire("a"),
                ask("RPUSH distributed-lock:fences x"),
                release("me"),
                Messages,
                ask("EXISTS lock:a"),
                acquire("a"),
                ask("EXISTS lock:a waiters"),
                hold(),
                acquire("me"),
                ask("GET lock:a"),
            ],
        ),
        Case::new(
            "an invalid time to live is refused",
            [
                eval("acquire", &KEYS, &["me", "0", "1", "0", "0"]),
                ask("EXISTS lock:a"),
                hold(),
                eval("acquire", &KEYS, &["me", "x", "1", "0", "0"]),
                ask("PTTL lock:a"),
            ],
        ),
    ]
}
