//! The scripts that need no queue.

use super::Step::UntilGone;
use super::{As, Case, ask, eval, xadd};

const LOCK: &str = "lock:a";
const FENCES: &str = "distributed-lock:fences";
const COUNTER: &str = "distributed-lock:fence";
const LONGEST: &str = "distributed-lock:longest-ttl";

pub(super) fn acquire() -> Vec<Case> {
    let acquire = |claim: &str, ttl: &str| eval("acquire_without_queue", &[LOCK, FENCES], &[claim, ttl, "1"]);
    let block =
        |count: &str| eval("acquire_without_queue", &[LOCK, FENCES], &["me", "5000", count]).compared(As::Exact);
    vec![
        Case::new(
            "a claim that has the lock is granted it again, with another fence and the whole time",
            [acquire("me", "3000"), acquire("me", "9000"), ask("PTTL lock:a")],
        ),
        Case::new(
            "a lock without a time to live is refused with -1",
            [ask("SET lock:a you"), acquire("me", "5000")],
        ),
        Case::new(
            "with a stream of another type a free lock stays free, and the claim's own lock as it was",
            [
                ask("RPUSH distributed-lock:fences x"),
                acquire("me", "5000"),
                ask("EXISTS lock:a"),
                ask("SET lock:a me PX 5000"),
                acquire("me", "9000"),
                ask("PTTL lock:a"),
            ],
        ),
        Case::new(
            "a stream ahead of the time goes on from its last id, one for each fence",
            [
                xadd(FENCES, "4000000000000-5"),
                block("1"),
                block("3"),
                block("1"),
                xadd(FENCES, "*").compared(As::Exact),
            ],
        ),
        Case::new(
            "fences that do not fit into three digits begin in a later millisecond",
            [
                xadd(FENCES, "4000000000000-996"),
                block("3"),
                block("1"),
                xadd(FENCES, "*").compared(As::Exact),
                block("1000"),
                xadd(FENCES, "4000000000005-2999"),
                block("2"),
                xadd(FENCES, "*").compared(As::Exact),
            ],
        ),
        Case::new(
            "out of memory, nothing is granted and nothing is stored",
            [
                ask("CONFIG SET maxmemory 1"),
                acquire("me", "5000"),
                ask("CONFIG SET maxmemory 0"),
                ask("EXISTS lock:a distributed-lock:fences"),
            ],
        ),
        Case::new(
            "out of memory, another claim learns who holds the lock, and the holder itself is refused",
            [
                acquire("me", "5000"),
                ask("CONFIG SET maxmemory 1"),
                acquire("you", "5000"),
                acquire("me", "5000"),
                ask("CONFIG SET maxmemory 0"),
                ask("GET lock:a"),
            ],
        ),
        Case::new(
            "an invalid time to live is refused, and no lock is stored",
            [
                acquire("me", "0"),
                acquire("me", "x"),
                ask("EXISTS lock:a"),
                ask("SET lock:a me PX 5000"),
                acquire("me", "0"),
                ask("PTTL lock:a"),
            ],
        ),
        Case::new(
            "without a stream there is no fence",
            [
                eval("acquire_without_queue", &[LOCK], &["me", "5000", "1"]),
                ask("EXISTS distributed-lock:fences"),
                ask("GET lock:a"),
            ],
        ),
    ]
}

pub(super) fn votes() -> Vec<Case> {
    let vote =
        |claim: &str, ttl: &str, fence: &str| eval("acquire_vote", &[LOCK, COUNTER, LONGEST], &[claim, ttl, fence]);
    // The reply contains the server's time.
    let acquire = |claim: &str, ttl: &str| vote(claim, ttl, "1").compared(As::Shape);
    let propose = |fence: &str| vote("me", "5000", fence).compared(As::Shape);
    vec![
        Case::new(
            "the longest time to live is stored and never gets shorter",
            [
                acquire("me", "3000"),
                ask("GET distributed-lock:longest-ttl"),
                acquire("me", "2000"),
                ask("GET distributed-lock:longest-ttl"),
                acquire("me", "10000"),
                ask("GET distributed-lock:longest-ttl"),
                ask("PTTL distributed-lock:longest-ttl"),
                vote("you", "20000", "1"),
                ask("GET distributed-lock:longest-ttl"),
            ],
        ),
        Case::new(
            "a vote stores the lock in the same way as an acquire",
            [
                acquire("me", "3000"),
                acquire("me", "9000"),
                ask("PTTL lock:a"),
                ask("DEL lock:a"),
                ask("RPUSH lock:a x"),
                vote("me", "3000", "1"),
                ask("CONFIG SET maxmemory 1"),
                ask("DEL lock:a"),
                vote("me", "3000", "1"),
                ask("CONFIG SET maxmemory 0"),
                ask("EXISTS lock:a"),
            ],
        ),
        Case::new(
            "with a longest time or a counter of another type a free lock stays free, and the claim's own lock as it was",
            [
                ask("RPUSH distributed-lock:longest-ttl x"),
                vote("me", "3000", "1"),
                ask("EXISTS lock:a distributed-lock:fence"),
                ask("DEL distributed-lock:longest-ttl"),
                ask("RPUSH distributed-lock:fence x"),
                vote("me", "3000", "1"),
                ask("EXISTS lock:a distributed-lock:longest-ttl"),
                ask("SET lock:a me PX 9000"),
                vote("me", "3000", "1"),
                ask("PTTL lock:a"),
            ],
        ),
        Case::new(
            "a proposal counts if it is above the counter",
            [
                ask("SET distributed-lock:fence 1700000000000000"),
                propose("1700000000000000"),
                ask("GET distributed-lock:fence"),
                propose("1700000000000001"),
                ask("GET distributed-lock:fence"),
                propose("1699999999999999"),
                ask("GET distributed-lock:fence"),
            ],
        ),
        Case::new(
            "a proposal ahead of the time counts only if it is at most 1000 above the counter",
            [
                ask("SET distributed-lock:fence 1700000000000000"),
                propose("4000000000000000"),
                ask("GET distributed-lock:fence"),
                ask("SET distributed-lock:fence 4000000000000000"),
                propose("4000000000001001"),
                ask("GET distributed-lock:fence"),
                propose("4000000000001000"),
                ask("GET distributed-lock:fence"),
            ],
        ),
        Case::new(
            "without a counter, or with one that is no number, the time is above each proposal",
            [
                propose("1700000000000000"),
                ask("DEL distributed-lock:fence"),
                propose("4000000000000000"),
                ask("EXISTS distributed-lock:fence"),
                ask("SET distributed-lock:fence nonsense"),
                propose("4000000000000000"),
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
            "a renewal extends the locks of the claims, and says why it did not extend the others",
            [
                ask("SET a me PX 1000"),
                ask("SET b you PX 2000"),
                ask("RPUSH c x"),
                ask("SET e me"),
                eval(
                    "renew",
                    &["a", "b", "c", "d", "e"],
                    &["me", "me", "me", "me", "me", "5000", "5000", "5000", "5000", "6000"],
                ),
                ask("PTTL a"),
                ask("PTTL b"),
                ask("PTTL c"),
                ask("PTTL d"),
                ask("PTTL e"),
            ],
        ),
        Case::new(
            "a renewal takes one time to live for all locks",
            [
                ask("SET a me PX 1000"),
                ask("SET b you PX 2000"),
                eval("renew", &["a", "b", "c"], &["me", "you", "me", "5000"]),
                ask("PTTL a"),
                ask("PTTL b"),
            ],
        ),
        Case::new(
            "a renewal never creates a key, and may be sent twice",
            [
                ask("SET a me PX 30"),
                UntilGone("a"),
                eval("renew", &["a"], &["me", "5000"]),
                ask("EXISTS a"),
                ask("SET a me PX 1000"),
                eval("renew", &["a"], &["me", "5000"]),
                eval("renew", &["a"], &["me", "5000"]),
                ask("PTTL a"),
            ],
        ),
        Case::new(
            "a renewal with a time of 0 deletes the lock, and one without a number is an error",
            [
                ask("SET a me PX 1000"),
                eval("renew", &["a"], &["me", "x"]),
                eval("renew", &["a"], &["me", "0"]),
                ask("EXISTS a"),
            ],
        ),
        Case::new(
            "a release does not change the lock of another claim",
            [
                ask("SET lock:a you PX 5000"),
                release("me", "0", "free"),
                release("me", "100", "free"),
                ask("PTTL lock:a"),
            ],
        ),
        Case::new(
            "a release may keep the lock taken for some time, and another one may change that time",
            [
                ask("SET lock:a me PX 9000"),
                release("me", "5000", ""),
                ask("PTTL lock:a"),
                release("me", "3000", ""),
                ask("PTTL lock:a"),
                release("me", "0", ""),
                ask("EXISTS lock:a"),
            ],
        ),
        Case::new(
            "a release does not change a key of another type",
            [ask("RPUSH lock:a x"), release("me", "0", "free"), ask("EXISTS lock:a")],
        ),
        Case::new(
            "an inspection returns the value and the remaining time, or nothing",
            [
                inspect(),
                ask("SET lock:a me PX 5000"),
                inspect(),
                ask("SET lock:a me"),
                inspect(),
                ask("DEL lock:a"),
                ask("RPUSH lock:a x"),
                inspect(),
            ],
        ),
    ]
}

pub(super) fn results() -> Vec<Case> {
    let remember = |claim: &str, result: &str, ttl: &str| {
        let keys = ["lock:a", "waiters", "holders", "fences", "result"];
        eval("release", &keys, &[claim, "0", "", "result", result, ttl])
    };
    vec![
        Case::new(
            "only the holder of the lock can store a result, which releases the lock",
            [
                remember("me", "1", "5000"),
                ask("SET lock:a you PX 5000"),
                remember("me", "1", "5000"),
                ask("EXISTS result"),
                remember("you", "1", "5000"),
                ask("GET result"),
                ask("PTTL result"),
                ask("EXISTS lock:a"),
                remember("you", "1", "5000"),
                remember("you", "2", "9000"),
                ask("GET result"),
                ask("RPUSH lock:a you"),
                remember("you", "3", "5000"),
                ask("GET result"),
            ],
        ),
        Case::new(
            "out of memory, and with an invalid time, no result is stored",
            [
                ask("SET lock:a me PX 5000"),
                remember("me", "1", "0"),
                ask("CONFIG SET maxmemory 1"),
                remember("me", "1", "5000"),
                ask("CONFIG SET maxmemory 0"),
                ask("EXISTS result"),
            ],
        ),
    ]
}
