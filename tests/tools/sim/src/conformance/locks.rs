//! The scripts for locks without a wait queue, for Redlock votes, and for fencing tokens.

use super::{Case, Compare, FENCES, eval, send, xadd};

const LOCK: &str = "lock:a";
const COUNTER: &str = "distributed-lock:fence";
const LONGEST: &str = "distributed-lock:longest-ttl";

pub(super) fn acquire() -> Vec<Case> {
    let acquire = |claim: &str, ttl: &str| eval("acquire_without_queue", &[LOCK, FENCES], &[claim, ttl, "1"]);
    let block =
        |count: &str| eval("acquire_without_queue", &[LOCK, FENCES], &["me", "5000", count]).compared(Compare::Exact);
    vec![
        Case::new(
            "a repeated acquire gets a new fencing token and the full ttl",
            [acquire("me", "3000"), acquire("me", "9000"), send("PTTL lock:a")],
        ),
        Case::new(
            "a stream of the wrong type leaves the lock unchanged",
            [
                send("ZADD distributed-lock:fences 1 x"),
                acquire("me", "5000"),
                send("EXISTS lock:a; SET lock:a me PX 5000"),
                acquire("me", "9000"),
                send("PTTL lock:a"),
            ],
        ),
        Case::new(
            "a block of fencing tokens that overflows a millisecond moves to the next one",
            [
                xadd(FENCES, "4000000000000-996"),
                block("3"),
                block("1"),
                xadd(FENCES, "*").compared(Compare::Exact),
                block("1000"),
                xadd(FENCES, "4000000000005-2999"),
                block("2"),
                xadd(FENCES, "*").compared(Compare::Exact),
            ],
        ),
        Case::new(
            "out of memory, another caller learns the holder, and a repeated acquire fails",
            [
                acquire("me", "5000"),
                send("CONFIG SET maxmemory 1"),
                acquire("you", "5000"),
                acquire("me", "5000"),
                send("CONFIG SET maxmemory 0; GET lock:a"),
            ],
        ),
        Case::new(
            "an acquire without a stream returns no fencing token",
            [
                eval("acquire_without_queue", &[LOCK], &["me", "5000", "1"]),
                send("EXISTS distributed-lock:fences; GET lock:a"),
            ],
        ),
    ]
}

pub(super) fn votes() -> Vec<Case> {
    let vote =
        |claim: &str, ttl: &str, fence: &str| eval("acquire_vote", &[LOCK, COUNTER, LONGEST], &[claim, ttl, fence]);
    // Compare only the shape, because the reply contains the server's time.
    let acquire = |claim: &str, ttl: &str| vote(claim, ttl, "1").compared(Compare::Shape);
    let propose = |fence: &str| vote("me", "5000", fence).compared(Compare::Shape);
    vec![
        Case::new(
            "the stored longest ttl never decreases",
            [
                acquire("me", "3000"),
                send("GET distributed-lock:longest-ttl"),
                acquire("me", "2000"),
                send("GET distributed-lock:longest-ttl"),
                acquire("me", "10000"),
                send("GET distributed-lock:longest-ttl; PTTL distributed-lock:longest-ttl"),
                vote("you", "20000", "1"),
                send("GET distributed-lock:longest-ttl"),
            ],
        ),
        Case::new(
            "a vote stores the lock as an acquire does",
            [
                acquire("me", "3000"),
                acquire("me", "9000"),
                send("PTTL lock:a; DEL lock:a; ZADD lock:a 1 x"),
                vote("me", "3000", "1"),
                send("CONFIG SET maxmemory 1; DEL lock:a"),
                vote("me", "3000", "1"),
                send("CONFIG SET maxmemory 0; EXISTS lock:a"),
            ],
        ),
        Case::new(
            "a counter or longest ttl of the wrong type leaves the lock unchanged",
            [
                send("ZADD distributed-lock:longest-ttl 1 x"),
                vote("me", "3000", "1"),
                send("EXISTS lock:a distributed-lock:fence; DEL distributed-lock:longest-ttl"),
                send("ZADD distributed-lock:fence 1 x"),
                vote("me", "3000", "1"),
                send("EXISTS lock:a distributed-lock:longest-ttl; SET lock:a me PX 9000"),
                vote("me", "3000", "1"),
                send("PTTL lock:a"),
            ],
        ),
        Case::new(
            "a proposal counts if it is above the counter",
            [
                send("SET distributed-lock:fence 1700000000000000"),
                propose("1700000000000000"),
                send("GET distributed-lock:fence"),
                propose("1700000000000001"),
                send("GET distributed-lock:fence"),
                propose("1699999999999999"),
                send("GET distributed-lock:fence"),
            ],
        ),
        Case::new(
            "a proposal ahead of the clock counts only up to 1000 above the counter",
            [
                send("SET distributed-lock:fence 1700000000000000"),
                propose("4000000000000000"),
                send("GET distributed-lock:fence; SET distributed-lock:fence 4000000000000000"),
                propose("4000000000001001"),
                send("GET distributed-lock:fence"),
                propose("4000000000001000"),
                send("GET distributed-lock:fence"),
            ],
        ),
    ]
}

pub(super) fn others() -> Vec<Case> {
    let release = |claim: &str, remaining: &str, channel: &str| {
        eval("release_without_queue", &[LOCK], &[claim, remaining, channel])
    };
    let inspect = || eval("inspect", &[LOCK], &[]);
    vec![
        Case::new(
            "a renewal extends its own locks, and reports why it skipped the others",
            [
                send("SET a me PX 1000; SET b you PX 2000; ZADD c 1 x; SET e me"),
                eval(
                    "renew",
                    &["a", "b", "c", "d", "e"],
                    &["me", "me", "me", "me", "me", "5000", "5000", "5000", "5000", "6000"],
                ),
                send("PTTL a; PTTL b; PTTL c; PTTL d; PTTL e"),
            ],
        ),
        Case::new(
            "a renewal accepts one ttl for all locks",
            [
                send("SET a me PX 1000; SET b you PX 2000"),
                eval("renew", &["a", "b", "c"], &["me", "you", "me", "5000"]),
                send("PTTL a; PTTL b"),
            ],
        ),
        Case::new(
            "a release leaves another holder's lock unchanged",
            [
                send("SET lock:a you PX 5000"),
                release("me", "0", "free"),
                release("me", "100", "free"),
                send("PTTL lock:a"),
            ],
        ),
        Case::new(
            "a release can keep the lock for a time, which a later release can change",
            [
                send("SET lock:a me PX 9000"),
                release("me", "5000", ""),
                send("PTTL lock:a"),
                release("me", "3000", ""),
                send("PTTL lock:a"),
                release("me", "0", ""),
                send("EXISTS lock:a"),
            ],
        ),
        Case::new(
            "a release leaves a key of the wrong type unchanged",
            [
                send("ZADD lock:a 1 x"),
                release("me", "0", "free"),
                send("EXISTS lock:a"),
            ],
        ),
        Case::new(
            "an inspection returns the value and the ttl, or nil",
            [
                inspect(),
                send("SET lock:a me PX 5000"),
                inspect(),
                send("SET lock:a me"),
                inspect(),
                send("DEL lock:a; ZADD lock:a 1 x"),
                inspect(),
            ],
        ),
    ]
}

pub(super) fn results() -> Vec<Case> {
    let remember = |claim: &str, result: &str, ttl: &str| {
        let keys = ["lock:a", "waiters", "holders", "fences", "result"];
        eval("release", &keys, &[claim, "0", "result", result, ttl])
    };
    vec![
        Case::new(
            "any claim can cache the first result, but releases only its own lock",
            [
                remember("me", "1", "5000"),
                send("SET lock:a you PX 5000"),
                remember("me", "1", "5000"),
                send("EXISTS result"),
                remember("you", "1", "5000"),
                send("GET result; PTTL result; EXISTS lock:a"),
                remember("you", "1", "5000"),
                remember("you", "2", "9000"),
                send("GET result; ZADD lock:a 1 you"),
                remember("you", "3", "5000"),
                send("GET result"),
            ],
        ),
        Case::new(
            "a result is cached without memory, but not with an invalid ttl",
            [
                send("SET lock:a me PX 5000"),
                remember("me", "1", "0"),
                send("CONFIG SET maxmemory 1"),
                remember("me", "1", "5000"),
                send("CONFIG SET maxmemory 0; EXISTS result"),
            ],
        ),
    ]
}

pub(super) fn fences() -> Vec<Case> {
    let block = |count: &str| eval("next_fence", &[LOCK, FENCES], &[count]);
    let next = || block("1");
    let raise = |to: &str| eval("raise_fence", &[COUNTER], &[to]);
    let raise_stream = |id: &str| eval("raise_stream", &[FENCES], &[id]);
    let raise_for = |claim: &str, to: &str| eval("raise_fence", &[COUNTER, LOCK], &[to, claim]);
    vec![
        Case::new(
            "out of memory, no fencing token is issued",
            [
                send("CONFIG SET maxmemory 1"),
                next(),
                send("CONFIG SET maxmemory 0; EXISTS distributed-lock:fences"),
            ],
        ),
        Case::new(
            "a raised stream continues above that id, and never goes back",
            [
                raise_stream("4000000000000-5"),
                next().compared(Compare::Exact),
                raise_stream("4000000000000-6"),
                raise_stream("3000000000000-0"),
                next().compared(Compare::Exact),
                raise_stream("nonsense"),
                send("DEL distributed-lock:fences; SET distributed-lock:fences x"),
                raise_stream("4000000000000-5"),
            ],
        ),
        Case::new(
            "a raise for a claim counts only while the claim holds the lock",
            [
                raise_for("me", "1000"),
                send("EXISTS distributed-lock:fence; SET lock:a you"),
                raise_for("me", "1000"),
                send("EXISTS distributed-lock:fence; SET lock:a me"),
                raise_for("me", "1000"),
                raise_for("me", "1000"),
                send("GET distributed-lock:fence; DEL lock:a; ZADD lock:a 1 me"),
                raise_for("me", "2000"),
                send("GET distributed-lock:fence"),
            ],
        ),
        Case::new(
            "out of memory, only a raise that changes nothing succeeds",
            [
                send("SET distributed-lock:fence 4000000000000000; CONFIG SET maxmemory 1"),
                raise("4000000000000001"),
                raise("3000000000000000"),
                send("GET distributed-lock:fence; CONFIG SET maxmemory 0"),
            ],
        ),
    ]
}
