//! The scripts that only make or raise fencing tokens.

use super::{As, Case, ask, eval};

const LOCK: &str = "lock:a";
const FENCES: &str = "distributed-lock:fences";
const COUNTER: &str = "distributed-lock:fence";

pub(super) fn fences() -> Vec<Case> {
    let block = |count: &str| eval("next_fence", &[LOCK, FENCES], &[count]);
    let next = || block("1");
    let raise = |to: &str| eval("raise_fence", &[COUNTER], &[to]);
    let raise_stream = |id: &str| eval("raise_stream", &[FENCES], &[id]);
    let raise_for = |claim: &str, to: &str| eval("raise_fence", &[COUNTER, LOCK], &[to, claim]);
    vec![
        Case::new(
            "a stream of another type is refused and stays as it is",
            [
                ask("SET distributed-lock:fences x"),
                next(),
                ask("GET distributed-lock:fences"),
            ],
        ),
        Case::new(
            "out of memory there is no fence",
            [
                ask("CONFIG SET maxmemory 1"),
                next(),
                ask("CONFIG SET maxmemory 0"),
                ask("EXISTS distributed-lock:fences"),
            ],
        ),
        Case::new(
            "a stream goes on above the id to which it was raised, and never goes back",
            [
                raise_stream("4000000000000-5"),
                next().compared(As::Exact),
                raise_stream("4000000000000-6"),
                raise_stream("3000000000000-0"),
                next().compared(As::Exact),
                raise_stream("nonsense"),
                ask("DEL distributed-lock:fences"),
                ask("SET distributed-lock:fences x"),
                raise_stream("4000000000000-5"),
            ],
        ),
        Case::new(
            "a raise never lowers the counter, and returns it if it was as high",
            [
                raise("1000"),
                raise("1000"),
                raise("999"),
                ask("GET distributed-lock:fence"),
                raise("4000000000000000"),
                raise("3000000000000000"),
                ask("GET distributed-lock:fence"),
            ],
        ),
        Case::new(
            "a raise for a claim counts only if the claim holds the lock",
            [
                raise_for("me", "1000"),
                ask("EXISTS distributed-lock:fence"),
                ask("SET lock:a you"),
                raise_for("me", "1000"),
                ask("EXISTS distributed-lock:fence"),
                ask("SET lock:a me"),
                raise_for("me", "1000"),
                raise_for("me", "1000"),
                ask("GET distributed-lock:fence"),
                ask("DEL lock:a"),
                ask("RPUSH lock:a me"),
                raise_for("me", "2000"),
                ask("GET distributed-lock:fence"),
            ],
        ),
        Case::new(
            "a counter of another type is refused and stays as it is",
            [
                ask("RPUSH distributed-lock:fence x"),
                raise("4000000000000000"),
                ask("EXISTS distributed-lock:fence"),
            ],
        ),
        Case::new(
            "out of memory, only a raise that changes nothing succeeds",
            [
                ask("SET distributed-lock:fence 4000000000000000"),
                ask("CONFIG SET maxmemory 1"),
                raise("4000000000000001"),
                raise("3000000000000000"),
                ask("GET distributed-lock:fence"),
                ask("CONFIG SET maxmemory 0"),
            ],
        ),
    ]
}
