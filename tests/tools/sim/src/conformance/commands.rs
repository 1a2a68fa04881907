//! The plain commands that the library and its client library send.

use super::Step::{Message, UntilGone};
use super::{Case, Compare, on, send, words, xadd};

pub(super) fn data() -> Vec<Case> {
    vec![
        Case::new(
            "strings are set, read, counted and deleted",
            [
                send("GET a; SET a 1; GET a; SET b 2 PX 500000"),
                send("PTTL b").about(500_000),
                send("SET b 3; PTTL b; SET b 4 NX; SET c 5 XX; SET c 5 NX PX 500000; SET c 6 NX PX 0"),
                send("MGET a b c d; EXISTS a b d; DEL a b d; PTTL d"),
            ],
        ),
        Case::new(
            "a key expires after its ttl",
            [
                send("SET a 1 PX 30"),
                UntilGone("a"),
                send("GET a; PEXPIRE a 500000; PTTL a"),
            ],
        ),
        Case::new(
            "SET rejects an invalid ttl, and PEXPIRE with a negative one deletes the key",
            [
                send("SET a 1 PX 0; SET a 1 PX -5; SET a 1 PX x; SET a 1; PEXPIRE a x; PEXPIRE a -1"),
                send("EXISTS a"),
            ],
        ),
        Case::new(
            "out of memory, commands that allocate are refused",
            [
                send("SET a 1 PX 500000; CONFIG SET maxmemory 1; SET a 2; PEXPIRE a 900000; DEL a"),
                send("CONFIG SET maxmemory 0; GET a"),
            ],
        ),
        Case::new(
            "commands without their arguments are refused",
            [send("GET"), send("SET a"), send("PTTL a b"), send("TIME 1")],
        ),
        Case::new(
            "GETRANGE reads part of a string",
            [
                send("GETRANGE a 0 9; SET a hello; GETRANGE a 0 1; GETRANGE a 0 99; GETRANGE a -3 -1"),
                send("ZADD b 1 x; GETRANGE b 0 1"),
            ],
        ),
        Case::new("TIME returns two strings", [send("TIME").compared(Compare::Shape)]),
    ]
}

/// The commands for lists and sorted sets that the scripts use.
pub(super) fn collections() -> Vec<Case> {
    vec![
        Case::new(
            "a sorted set is ordered by score, then by member",
            [
                send("ZADD a 2 x; ZADD a 1 z; ZADD a 1 y; ZADD a 3 x; ZRANGE a 0 -1; ZCARD a; ZSCORE a x"),
                send("ZSCORE a w; ZREVRANGE a 0 0 WITHSCORES; ZADD a 3 xx; ZREVRANGE a 0 0 WITHSCORES"),
                send("ZRANGEBYSCORE a 1.5 +inf; ZRANGEBYSCORE a -inf 1; ZRANGE a 0 0 WITHSCORES"),
                send("ZRANGE a -2 9; ZREVRANGE a 1 2; ZADD a 1800000005000 w; ZSCORE a w"),
                send("ZREMRANGEBYSCORE a -inf 1; ZREMRANGEBYSCORE a -inf 1; ZRANGE a 0 -1"),
            ],
        ),
        Case::new(
            "a sorted set without members is deleted, with its time to live",
            [
                send("ZADD a 1 x; PEXPIRE a 500000; ZADD a 2 x"),
                send("PTTL a").about(500_000),
                send("ZREM a y; ZREM a x; ZREM a x; EXISTS a; ZADD a 1 x; PTTL a"),
                send("ZREMRANGEBYSCORE a -inf +inf; EXISTS a; ZRANGE a 0 -1; ZREVRANGE a 0 0 WITHSCORES"),
                send("ZCARD a; ZSCORE a x; ZADD a 1 x; DEL a; ZCARD a"),
            ],
        ),
        Case::new(
            "sorted set commands reject wrong types and arguments",
            [
                send("ZADD a 1 x; GET a; SET b x; ZADD b 1 x; ZREM b x; ZSCORE b x; ZCARD b"),
                send("ZRANGE b 0 -1; ZRANGEBYSCORE b 0 1; ZREVRANGE b 0 0 WITHSCORES"),
                send("ZREMRANGEBYSCORE b 0 1; ZADD a x x; ZRANGEBYSCORE a x 1; ZREMRANGEBYSCORE a 1 x"),
                send("ZADD a 1; ZCARD"),
            ],
        ),
        Case::new(
            "out of memory, ZADD fails and ZREM succeeds",
            [
                send("ZADD a 1 x; ZADD a 2 y; CONFIG SET maxmemory 1; ZADD a 3 x; ZADD b 1 1; ZREM a x"),
                send("ZREMRANGEBYSCORE a -inf +inf; CONFIG SET maxmemory 0; EXISTS a b"),
            ],
        ),
    ]
}

/// The commands of an acquire without a script.
pub(super) fn locks() -> Vec<Case> {
    vec![
        Case::new(
            "SET NX GET takes a free lock, and returns the value of a taken one",
            [
                send("SET lock:a me NX GET PX 500000; GET lock:a"),
                send("PTTL lock:a").about(500_000),
                send("SET lock:a you NX GET PX 900000; SET lock:a me NX GET PX 900000; GET lock:a"),
                send("PTTL lock:a").about(500_000),
                send("SET lock:a you GET NX PX 900000; SET lock:a you XX GET PX 900000"),
                send("SET lock:b you XX GET PX 900000; SET lock:a me GET; MGET lock:a lock:b"),
            ],
        ),
        Case::new(
            "SET NX GET refuses a key of another type, invalid times and unknown options",
            [
                send("ZADD lock:a 1 x; SET lock:a me NX GET PX 500000; SET lock:a me NX PX 500000"),
                send("SET lock:a me NX GET PX 0; SET lock:b me NX GET PX 0; SET lock:b me NX GET PX x"),
                send("SET lock:b me NX GET PX; SET lock:b me NX XX GET; SET lock:b me NX GET SOON"),
                send("EXISTS lock:b; ZRANGE lock:a 0 -1"),
            ],
        ),
        Case::new(
            "the id of an entry is above the last one, and above 0-0",
            [
                xadd("fences", "*"),
                xadd("fences", "*"),
                send("PTTL fences"),
                xadd("fences", "5-5"),
                xadd("fences", "0-0"),
                xadd("fences", "x"),
                xadd("fences", "4000000000000-7").compared(Compare::Exact),
                xadd("fences", "4000000000000-7").compared(Compare::Exact),
                xadd("fences", "*").compared(Compare::Exact),
                xadd("fences", "4000000000001").compared(Compare::Exact),
                words(&["XADD", "fences", "MAXLEN", "0", "*", "f", ""]).compared(Compare::Exact),
                words(&["XADD", "fences", "maxlen", "=", "0", "*", "f", ""]).compared(Compare::Exact),
            ],
        ),
        Case::new(
            "stream ids keep increasing after FLUSHALL",
            [
                xadd("fences", "*"),
                xadd("fences", "*"),
                send("FLUSHALL; SET timer x PX 5"),
                UntilGone("timer"),
                xadd("fences", "*"),
            ],
        ),
        Case::new(
            "XADD with NOMKSTREAM creates no stream",
            [
                send("XADD fences NOMKSTREAM MAXLEN ~ 1 * f x; EXISTS fences"),
                xadd("fences", "*"),
                words(&[
                    "XADD",
                    "fences",
                    "nomkstream",
                    "MAXLEN",
                    "0",
                    "4000000000000-7",
                    "f",
                    "",
                ])
                .compared(Compare::Exact),
            ],
        ),
        Case::new(
            "stream commands reject wrong types and arguments",
            [
                send("SET a x"),
                xadd("a", "*"),
                send("ZADD b 1 x"),
                xadd("b", "*"),
                xadd("c", "*"),
                send("GET c; MGET c; ZADD c 1 x; ZRANGE c 0 -1; SET c x NX GET PX 500000; SET c x; GET c"),
                send("XADD c; XADD c MAXLEN 0"),
            ],
        ),
        Case::new(
            "the error for an unknown command quotes its beginning",
            [words(&["UNKNOWN", &"a".repeat(100), &"b".repeat(100)])],
        ),
        Case::new(
            "out of memory, SET NX GET fails even on a held lock, and deletes succeed",
            [
                send("SET lock:a me PX 500000; SET lock:b me PX 500000"),
                xadd("fences", "*"),
                send("CONFIG SET maxmemory 1; SET lock:a you NX GET PX 500000"),
                send("SET lock:c you NX GET PX 500000; SET lock:c you NX GET PX 0"),
                send("SET lock:c you NX GET SOON; SET lock:c"),
                xadd("fences", "*"),
                send("XADD fences; SET watched 1 PX 500000; EXISTS waiters watched"),
                send("DEL lock:a lock:b; CONFIG SET maxmemory 0; EXISTS lock:b lock:c"),
            ],
        ),
    ]
}

pub(super) fn connections() -> Vec<Case> {
    const HELLO: &[&str] = &["server", "version", "proto", "mode", "role"];
    const INFO: &[&str] = &[
        "redis_version",
        "redis_mode",
        "server_name",
        "valkey_version",
        "server_mode",
        "run_id",
        "uptime_in_seconds",
        "maxmemory_policy",
        "role",
        "connected_slaves",
    ];
    vec![
        Case::new(
            "a new connection learns the server's version",
            [
                send("HELLO").compared(Compare::Fields(HELLO)),
                send("HELLO 2").compared(Compare::Fields(HELLO)),
                send("HELLO 2 x; HELLO x; PING; ECHO a; HELLO 9; CLIENT SETNAME a"),
            ],
        ),
        Case::new(
            "a master without replicas reports that",
            [
                send("ROLE; CONFIG GET maxmemory-policy"),
                send("INFO").compared(Compare::Fields(INFO)),
            ],
        ),
        Case::new(
            "a subscriber gets the messages in their order, until it unsubscribes",
            [
                on(1, "SUBSCRIBE free other").replies(2),
                send("PUBLISH free 1"),
                Message(1),
                send("PUBLISH nobody 1; PUBSUB NUMSUB free nobody; PUBLISH other 2"),
                Message(1),
                on(1, "GET a"),
                on(1, "UNSUBSCRIBE other"),
                on(1, "UNSUBSCRIBE free"),
                on(1, "UNSUBSCRIBE"),
                on(1, "GET a"),
                send("PUBLISH free 1"),
            ],
        ),
    ]
}
