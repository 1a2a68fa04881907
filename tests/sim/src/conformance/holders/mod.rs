//! The scripts for locks with several holders, and for claims that want several locks.

mod errors;
mod queue;
mod several_locks;

pub(super) use errors::errors;
pub(super) use queue::queue;
pub(super) use several_locks::several_locks;

use super::Step::{Messages, UntilGone};
use super::{As, Case, Step, ask, eval, on};

const FENCES: &str = "distributed-lock:fences";
const KEYS: [&str; 4] = ["lock:a", "waiters", "holders", FENCES];
const BOTH: [&str; 7] = [
    "lock:a",
    "waiters",
    "holders",
    "lock:b",
    "waiters:b",
    "holders:b",
    FENCES,
];

/// A claim that wants the lock alone.
fn alone(token: &str) -> String {
    format!("{token} m\tf\t5")
}

/// A claim that shares the lock. The time of its request depends on its token, so that one of
/// several holders is the oldest.
fn shared(token: &str) -> String {
    shared_since(token, time_of(token))
}

fn time_of(token: &str) -> u64 {
    token.bytes().next().map_or(0, u64::from)
}

fn shared_since(token: &str, since: u64) -> String {
    format!("{token} m\tf\t{since}\tshared")
}

/// A claim that allows so many holders.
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

/// `numbers`: the ttl, how long a queue position is valid, the number of the request, and for how
/// many ms the claim has waited.
fn request_after(keys: &[&str], claim: &str, numbers: [&str; 4]) -> Step {
    let [ttl, valid_for, number, waited] = numbers;
    let waited = format!("{waited}000");
    let mut arguments = vec![claim, ttl, "1", &waited, "0"];
    if valid_for != "0" {
        arguments.extend(["", "1", "0", valid_for, "0", "0", "2", number, "a:granted:1"]);
    }
    eval("acquire", keys, &arguments)
}

/// A request of a claim that wants the lock alone. A later grant has a ttl of 4 s.
fn acquire_alone(token: &str) -> Step {
    let position = ["", "1", "0", "9000", "4000", "1", "2", "1", "a:granted:1"];
    eval(
        "acquire",
        &KEYS,
        &[&[&*alone(token), "8000", "1", "0", "0"], &position[..]].concat(),
    )
}

fn release(claim: &str) -> Step {
    release_after(claim, "0")
}

/// The claim stays among the holders for so many ms.
fn release_after(claim: &str, remaining: &str) -> Step {
    eval("release", &KEYS, &[claim, remaining, "free"])
}

fn release_alone(token: &str) -> Step {
    eval("release", &KEYS, &[&alone(token), "0", "free"])
}

fn renew(claims: &[&str], ttls: &[&str]) -> Step {
    let keys: Vec<_> = claims.iter().flat_map(|_| ["lock:a", "holders"]).collect();
    eval("renew_holders", &keys, &[claims, ttls].concat())
}

fn inspect() -> Step {
    eval("inspect", &["lock:a", "waiters", "holders"], &["100"])
}

/// The holders. Several requests of one millisecond have no order.
fn holders() -> Step {
    ask("ZRANGE holders 0 -1").compared(As::AnyOrder)
}

/// The queue, without the times until which its positions are valid.
fn positions() -> Step {
    ask("ZRANGE waiters 0 -1").compared(As::WithoutTimes)
}

fn subscribe() -> Step {
    on(1, "SUBSCRIBE a:granted:1 free").replies(2)
}

/// Waits for 30 ms.
fn pause() -> [Step; 2] {
    [ask("SET timer x PX 30"), UntilGone("timer")]
}

pub(super) fn sharing() -> Vec<Case> {
    vec![
        Case::new(
            "several claims share a lock, each with a larger fence, and the lock has the value of the first one",
            [
                acquire(&shared("a")),
                acquire_for(&shared("b"), "3000"),
                acquire_for(&shared("c"), "9000"),
                ask("GET lock:a"),
                holders(),
                ask("PTTL lock:a"),
                ask("PTTL holders"),
                ask("EXISTS waiters"),
            ],
        ),
        Case::new(
            "an expired holder makes room for another one, and has lost the lock",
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
                    ask("PTTL lock:a"),
                ]),
        ),
        Case::new(
            "after the last holder has expired, the lock is free",
            [
                acquire_for(&shared("a"), "30"),
                acquire_for(&shared("b"), "20"),
                UntilGone("lock:a"),
                UntilGone("holders"),
                acquire_alone("x"),
            ],
        ),
        Case::new(
            "another request of a holder changes only its own time",
            [
                acquire_for(&permits("a", 2), "3000"),
                acquire(&permits("b", 2)),
                acquire_for(&permits("a", 2), "9000"),
                holders(),
                ask("PTTL lock:a"),
                acquire_again(&permits("a", 2)),
                holders(),
                try_acquire(&permits("c", 2)),
                release(&permits("a", 2)),
                holders(),
            ],
        ),
        Case::new(
            "an inspection returns the first holder, after it that with the earliest request, and the number of holders",
            [
                acquire(&shared_since("a", 50)),
                inspect(),
                acquire(&shared_since("b", 7)),
                acquire(&shared_since("c", 60)),
                acquire_alone("x"),
                inspect(),
                eval("inspect", &["lock:a", "waiters"], &["100"]),
                eval("inspect", &["lock:a", "waiters", "holders"], &["9"]),
                release(&shared_since("a", 50)),
                inspect(),
            ],
        ),
    ]
}

pub(super) fn releases() -> Vec<Case> {
    vec![
        Case::new(
            "a release of one of several holders leaves the lock to the others, until the last of them ends",
            [
                subscribe(),
                acquire_for(&shared("a"), "9000"),
                acquire_for(&shared("b"), "3000"),
                acquire_for(&shared("c"), "5000"),
                release(&shared("a")),
                Messages,
                ask("PTTL lock:a"),
                ask("PTTL holders"),
                ask("GET lock:a"),
                inspect(),
                release(&shared("a")),
                release(&shared("c")),
                Messages,
                ask("PTTL lock:a"),
                release(&shared("b")),
                Messages,
                ask("EXISTS lock:a holders"),
                release(&shared("b")),
            ],
        ),
        Case::new(
            "a holder may stay for some time after its release, and another release changes that time",
            [
                subscribe(),
                acquire(&permits("a", 2)),
                acquire_for(&permits("b", 2), "1000"),
                release_after(&permits("a", 2), "3000"),
                Messages,
                ask("PTTL lock:a"),
                holders(),
                // A permit is free when `b` ends.
                try_acquire(&permits("c", 2)),
                release_after(&permits("a", 2), "5000"),
                Messages,
                ask("PTTL lock:a"),
                ask("PTTL holders"),
                release(&permits("a", 2)),
                Messages,
                ask("PTTL lock:a"),
                release_after(&permits("b", 2), "2000"),
                Messages,
                ask("PTTL lock:a"),
            ],
        ),
        Case::new(
            "after a renewal, the lock ends with its last holder",
            [
                acquire_for(&shared("a"), "2000"),
                acquire_for(&shared("b"), "3000"),
                renew(
                    &[&shared("a"), &shared("b"), &shared("c"), &alone("a")],
                    &["9000", "4000", "20000", "20000"],
                ),
                ask("PTTL lock:a"),
                ask("PTTL holders"),
                renew(&[&shared("b")], &["5000"]),
                ask("PTTL lock:a"),
                renew(&[&shared("a")], &["3000"]),
                ask("PTTL lock:a"),
                ask("PTTL holders"),
                release(&shared("b")),
                ask("PTTL lock:a"),
            ],
        ),
        Case::new(
            "a renewal never creates a key, and says why it did not extend the lock",
            [
                renew(&[&shared("a")], &["5000"]),
                ask("EXISTS lock:a holders"),
                acquire(&shared("a")),
                ask("DEL lock:a"),
                renew(&[&shared("a")], &["5000"]),
                ask("EXISTS lock:a"),
                acquire_alone("x"),
                renew(&[&shared("a")], &["5000"]),
                ask("PTTL lock:a"),
                ask("DEL lock:a"),
                ask("RPUSH lock:a x"),
                renew(&[&shared("a")], &["5000"]),
                ask("PTTL lock:a"),
            ],
        ),
        Case::new(
            "holders that were left over do not count after somebody has deleted the lock",
            [
                acquire(&shared("a")),
                acquire(&shared("b")),
                ask("DEL lock:a"),
                acquire(&permits("c", 2)),
                holders(),
                renew(&[&shared("a"), &permits("c", 2)], &["5000", "5000"]),
                release(&shared("b")),
                holders(),
                ask("DEL lock:a"),
                acquire_alone("x"),
                release(&permits("c", 2)),
                ask("EXISTS lock:a holders"),
                inspect(),
                acquire(&shared("d")),
                release_alone("x"),
                acquire_again(&shared("d")),
                holders(),
            ],
        ),
    ]
}
