//! The scripts for locks with several holders, and for claims that want several locks.

use super::Step::{Messages, UntilGone};
use super::{Case, Compare, FENCES, KEYS, Step, eval, positions, send, subscribe};

const BOTH: [&str; 7] = [
    "lock:a",
    "waiters",
    "holders",
    "lock:b",
    "waiters:b",
    "holders:b",
    FENCES,
];

/// An exclusive claim.
fn exclusive(token: &str) -> String {
    format!("{token} m\tf\t5")
}

/// A shared claim. Its timestamp is derived from its token, so that holders differ in age.
fn shared(token: &str) -> String {
    shared_since(token, time_of(token))
}

fn time_of(token: &str) -> u64 {
    token.bytes().next().map_or(0, u64::from)
}

fn shared_since(token: &str, since: u64) -> String {
    format!("{token} m\tf\t{since}\tshared")
}

/// A claim that allows this many holders.
fn permits(token: &str, count: u64) -> String {
    format!("{token} m\tf\t{}\t{count}", time_of(token))
}

/// The first request of a claim, with a ttl of 8 s. If it must wait, its queue position is valid
/// for 9 s.
fn acquire(claim: &str) -> Step {
    acquire_for(claim, "8000")
}

fn acquire_for(claim: &str, ttl: &str) -> Step {
    request(&KEYS, claim, ttl, "9000", "1")
}

/// A later request of a claim that waits.
fn acquire_again(claim: &str) -> Step {
    request(&KEYS, claim, "8000", "9000", "2")
}

/// A request of a claim that does not wait.
fn try_acquire(claim: &str) -> Step {
    request(&KEYS, claim, "8000", "0", "1")
}

/// A request for both locks.
fn acquire_both(claim: &str, number: &str) -> Step {
    request(&BOTH, claim, "8000", "9000", number)
}

/// A request of a claim that has just begun to wait.
fn request(keys: &[&str], claim: &str, ttl: &str, valid_for: &str, number: &str) -> Step {
    request_after(keys, claim, [ttl, valid_for, number, "0"])
}

/// `numbers` holds the ttl, the position's lifetime, the request number, and the ms waited so far.
fn request_after(keys: &[&str], claim: &str, numbers: [&str; 4]) -> Step {
    let [ttl, valid_for, number, waited] = numbers;
    let waited = format!("{waited}000");
    let mut arguments = vec![claim, ttl, "1", &waited, "0"];
    if valid_for != "0" {
        arguments.extend(["", "", "0", valid_for, "0", "0", "2", number, "a:granted:1"]);
    }
    eval("acquire", keys, &arguments)
}

/// An exclusive request. If it has to wait, a release grants it the lock for 4 s.
fn acquire_exclusive(token: &str) -> Step {
    let position = ["", "", "0", "9000", "4000", "1", "2", "1", "a:granted:1"];
    eval(
        "acquire",
        &KEYS,
        &[&[&*exclusive(token), "8000", "1", "0", "0"], &position[..]].concat(),
    )
}

fn release(claim: &str) -> Step {
    release_after(claim, "0")
}

/// A release that keeps the claim among the holders for another `remaining` ms.
fn release_after(claim: &str, remaining: &str) -> Step {
    eval("release", &KEYS, &[claim, remaining])
}

fn release_exclusive(token: &str) -> Step {
    eval("release", &KEYS, &[&exclusive(token), "0"])
}

fn renew(claims: &[&str], ttls: &[&str]) -> Step {
    let keys: Vec<_> = claims.iter().flat_map(|_| ["lock:a", "holders"]).collect();
    eval("renew_holders", &keys, &[claims, ttls].concat())
}

fn inspect() -> Step {
    eval("inspect", &["lock:a", "waiters", "holders"], &["100"])
}

/// Reads the holders. Their order is ignored, because it depends on timing.
fn holders() -> Step {
    send("ZRANGE holders 0 -1").compared(Compare::AnyOrder)
}

/// Waits for 30 ms.
fn pause() -> [Step; 2] {
    [send("SET timer x PX 30"), UntilGone("timer")]
}

pub(super) fn cases() -> Vec<Case> {
    vec![
        Case::new(
            "an expired holder frees its permit, and has lost the lock",
            [acquire_for(&permits("a", 2), "20"), acquire(&permits("b", 2))]
                .into_iter()
                .chain(pause())
                .chain([
                    inspect(),
                    renew(&[&permits("a", 2), &permits("b", 2)], &["8000", "8000"]),
                    acquire(&permits("c", 2)),
                    holders(),
                    release(&permits("a", 2)),
                    try_acquire(&permits("a", 2)),
                    send("PTTL lock:a"),
                ]),
        ),
        Case::new(
            "an inspection returns the first holder, or else the oldest, and their number",
            [
                acquire(&shared_since("a", 50)),
                inspect(),
                acquire(&shared_since("b", 7)),
                acquire(&shared_since("c", 60)),
                acquire_exclusive("x"),
                inspect(),
                eval("inspect", &["lock:a", "waiters"], &["100"]),
                eval("inspect", &["lock:a", "waiters", "holders"], &["9"]),
                release(&shared_since("a", 50)),
                inspect(),
            ],
        ),
        Case::new(
            "a release can keep a permit for a time, which a later release can change",
            [
                subscribe(),
                acquire(&permits("a", 2)),
                acquire_for(&permits("b", 2), "1000"),
                release_after(&permits("a", 2), "3000"),
                Messages,
                send("PTTL lock:a"),
                holders(),
                // The refusal reports that a permit is free when `b` expires.
                try_acquire(&permits("c", 2)),
                release_after(&permits("a", 2), "5000"),
                Messages,
                send("PTTL lock:a; PTTL holders"),
                release(&permits("a", 2)),
                Messages,
                send("PTTL lock:a"),
                release_after(&permits("b", 2), "2000"),
                Messages,
                send("PTTL lock:a"),
            ],
        ),
        Case::new(
            "a renewal never creates a key, and reports why it failed",
            [
                renew(&[&shared("a")], &["5000"]),
                send("EXISTS lock:a holders"),
                acquire(&shared("a")),
                send("DEL lock:a"),
                renew(&[&shared("a")], &["5000"]),
                send("EXISTS lock:a"),
                acquire_exclusive("x"),
                renew(&[&shared("a")], &["5000"]),
                send("PTTL lock:a; DEL lock:a; ZADD lock:a 1 x"),
                renew(&[&shared("a")], &["5000"]),
                send("PTTL lock:a"),
            ],
        ),
        Case::new(
            "holders from before a forced release do not count",
            [
                acquire(&shared("a")),
                acquire(&shared("b")),
                send("DEL lock:a"),
                acquire(&permits("c", 2)),
                holders(),
                renew(&[&shared("a"), &permits("c", 2)], &["5000", "5000"]),
                release(&shared("b")),
                holders(),
                send("DEL lock:a"),
                acquire_exclusive("x"),
                release(&permits("c", 2)),
                send("EXISTS lock:a holders"),
                inspect(),
                acquire(&shared("d")),
                release_exclusive("x"),
                acquire_again(&shared("d")),
                holders(),
            ],
        ),
        Case::new(
            "a waiter that takes an expired lock notifies compatible waiters behind it",
            [
                subscribe(),
                send("SET lock:a me PX 30"),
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
                send("GET lock:a; EXISTS holders"),
                Messages,
            ],
        ),
        Case::new(
            "a cancelled waiter leaves the queue, and notifies the waiters behind it",
            [
                subscribe(),
                acquire(&shared("a")),
                acquire(&permits("b", 2)),
                acquire(&shared("c")),
                release(&permits("b", 2)),
                Messages,
                positions(),
                send("DEL lock:a"),
                acquire(&permits("b", 2)),
                release(&shared("c")),
                Messages,
                positions(),
                release(&permits("b", 2)),
                Messages,
                send("EXISTS lock:a waiters"),
            ],
        ),
        Case::new(
            "a cancelled waiter leaves an exclusive lock unchanged",
            [
                subscribe(),
                acquire_exclusive("x"),
                acquire(&shared("a")),
                acquire(&shared("b")),
                release(&shared("a")),
                release(&shared("a")),
                positions(),
                send("PTTL lock:a"),
                Messages,
            ],
        ),
        Case::new(
            "a claim for two locks stays queued at each lock that has refused it",
            [
                subscribe(),
                send("SET lock:b you PX 5000"),
                acquire_both(&exclusive("a"), "1"),
                send("EXISTS lock:a waiters"),
                send("ZRANGE waiters:b 0 -1").compared(Compare::WithoutTimes),
                send("SET lock:a you PX 3000; DEL lock:b"),
                acquire_both(&exclusive("a"), "2"),
                Messages,
                positions(),
                send("GET lock:b"),
                eval("release", &KEYS, &["you", "0"]),
                Messages,
                send("GET lock:a"),
                acquire_exclusive("x"),
                acquire_both(&exclusive("a"), "3"),
                send("MGET lock:a lock:b"),
                positions(),
            ],
        ),
        Case::new(
            "a reader outside the queue passes a writer only if it has waited longer",
            [
                acquire(&shared("a")),
                acquire_exclusive("x"),
                request_after(&KEYS, &shared("b"), ["8000", "0", "1", "500"]),
                request_after(&KEYS, &shared("c"), ["8000", "0", "1", "0"]),
                positions(),
            ],
        ),
        Case::new(
            "a claim can join the holders of one lock, and be the first of another",
            [
                acquire(&shared("a")),
                acquire_both(&shared("b"), "1"),
                send("MGET lock:a lock:b"),
                holders(),
                send("ZRANGE holders:b 0 -1; PTTL holders:b"),
                acquire_both(&exclusive("c"), "1"),
                acquire_both(&permits("d", 3), "1"),
            ],
        ),
        Case::new(
            "out of memory, a free lock is refused, but holders can renew and release",
            [
                acquire_for(&shared("a"), "5000"),
                acquire_for(&shared("b"), "5000"),
                send("CONFIG SET maxmemory 1"),
                acquire_both(&exclusive("x"), "1"),
                renew(&[&shared("a")], &["7000"]),
                send("PTTL lock:a"),
                release_after(&shared("b"), "8000"),
                send("PTTL lock:a"),
                release(&shared("b")),
                send("PTTL lock:a"),
                release(&shared("a")),
                send("EXISTS lock:a holders"),
                acquire(&shared("c")),
                acquire_both(&exclusive("x"), "1"),
                send("CONFIG SET maxmemory 0; EXISTS lock:a lock:b holders waiters"),
            ],
        ),
        Case::new(
            "out of memory, a lock stays reserved for its first waiter",
            [
                subscribe(),
                acquire_exclusive("x"),
                acquire(&shared("a")),
                send("CONFIG SET maxmemory 1"),
                release_exclusive("x"),
                Messages,
                positions(),
                send("GET lock:a; PTTL waiters"),
                acquire_again(&shared("a")),
                send("CONFIG SET maxmemory 0"),
                acquire_again(&shared("a")),
                send("CONFIG SET maxmemory 1"),
                acquire(&shared("b")),
                send("CONFIG SET maxmemory 0"),
                holders(),
            ],
        ),
        Case::new(
            "a lock of the wrong type is refused and unchanged",
            [
                send("ZADD lock:b 1 x"),
                acquire_both(&shared("a"), "1"),
                send("EXISTS lock:a holders; ZADD lock:a 1 x"),
                acquire(&shared("a")),
                release(&shared("a")),
                inspect(),
                send("ZRANGE lock:a 0 -1"),
            ],
        ),
        Case::new(
            "a holder set of the wrong type is replaced only while the lock is free",
            [
                send("SET holders x"),
                acquire(&shared("a")),
                holders(),
                send("SET holders x"),
                acquire(&shared("b")),
                release(&shared("a")),
                renew(&[&shared("a")], &["5000"]),
                inspect(),
                acquire_exclusive("x"),
                send("GET holders"),
            ],
        ),
    ]
}
