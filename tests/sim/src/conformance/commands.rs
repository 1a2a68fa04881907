//! The plain commands that the library and its client library send.

use super::Step::{Message, UntilGone};
use super::{As, Case, Step, ask, on, words, xadd};

pub(super) fn data() -> Vec<Case> {
    vec![
        Case::new(
            "texts are set, read, counted and deleted",
            [
                ask("GET a"),
                ask("SET a 1"),
                ask("GET a"),
                ask("SET b 2 PX 500000"),
                ask("PTTL b").about(500_000),
                ask("SET b 3"),
                ask("PTTL b"),
                ask("SET b 4 NX"),
                ask("SET c 5 XX"),
                ask("SET c 5 NX PX 500000"),
                ask("SET c 6 NX PX 0"),
                ask("MGET a b c d"),
                ask("EXISTS a b d"),
                ask("DEL a b d"),
                ask("PTTL d"),
            ],
        ),
        Case::new(
            "a key is gone when its time to live is over",
            [
                ask("SET a 1 PX 30"),
                UntilGone("a"),
                ask("GET a"),
                ask("PEXPIRE a 500000"),
                ask("PTTL a"),
            ],
        ),
        Case::new(
            "SET refuses an invalid time to live, and PEXPIRE deletes a key whose time is over",
            [
                ask("SET a 1 PX 0"),
                ask("SET a 1 PX -5"),
                ask("SET a 1 PX x"),
                ask("SET a 1"),
                ask("PEXPIRE a x"),
                ask("PEXPIRE a -1"),
                ask("EXISTS a"),
            ],
        ),
        Case::new(
            "a key of another type is not read as a text",
            [
                ask("RPUSH a x"),
                ask("GET a"),
                ask("MGET a"),
                ask("SET a 1"),
                ask("GET a"),
            ],
        ),
        Case::new(
            "out of memory, commands that need some are refused",
            [
                ask("SET a 1 PX 500000"),
                ask("CONFIG SET maxmemory 1"),
                ask("SET a 2"),
                ask("PEXPIRE a 900000"),
                ask("DEL a"),
                ask("CONFIG SET maxmemory 0"),
                ask("GET a"),
            ],
        ),
        Case::new(
            "commands without their arguments are refused",
            [ask("GET"), ask("SET a"), ask("PTTL a b"), ask("TIME 1")],
        ),
        Case::new(
            "a part of a text is read",
            [
                ask("GETRANGE a 0 9"),
                ask("SET a hello"),
                ask("GETRANGE a 0 1"),
                ask("GETRANGE a 0 99"),
                ask("GETRANGE a -3 -1"),
                ask("RPUSH b x"),
                ask("GETRANGE b 0 1"),
            ],
        ),
        Case::new("the time has two parts", [ask("TIME").compared(As::Shape)]),
        Case::new(
            "FLUSHALL deletes all keys",
            [ask("SET a 1"), ask("FLUSHALL"), ask("EXISTS a")],
        ),
    ]
}

/// The commands for lists and sorted sets that the scripts use.
pub(super) fn collections() -> Vec<Case> {
    vec![
        Case::new(
            "a sorted set has its members in the order of their scores, then of their names",
            [
                ask("ZADD a 2 x"),
                ask("ZADD a 1 z"),
                ask("ZADD a 1 y"),
                ask("ZADD a 3 x"),
                ask("ZRANGE a 0 -1"),
                ask("ZCARD a"),
                ask("ZSCORE a x"),
                ask("ZSCORE a w"),
                ask("ZREVRANGE a 0 0 WITHSCORES"),
                ask("ZADD a 3 xx"),
                ask("ZREVRANGE a 0 0 WITHSCORES"),
                ask("ZRANGEBYSCORE a 1.5 +inf"),
                ask("ZRANGEBYSCORE a -inf 1"),
                ask("ZRANGE a 0 0 WITHSCORES"),
                ask("ZRANGE a -2 9"),
                ask("ZREVRANGE a 1 2"),
                ask("ZADD a 1800000005000 w"),
                ask("ZSCORE a w"),
                ask("ZREMRANGEBYSCORE a -inf 1"),
                ask("ZREMRANGEBYSCORE a -inf 1"),
                ask("ZRANGE a 0 -1"),
            ],
        ),
        Case::new(
            "a sorted set without members is deleted, with its time to live",
            [
                ask("ZADD a 1 x"),
                ask("PEXPIRE a 500000"),
                ask("ZADD a 2 x"),
                ask("PTTL a").about(500_000),
                ask("ZREM a y"),
                ask("ZREM a x"),
                ask("ZREM a x"),
                ask("EXISTS a"),
                ask("ZADD a 1 x"),
                ask("PTTL a"),
                ask("ZREMRANGEBYSCORE a -inf +inf"),
                ask("EXISTS a"),
                ask("ZRANGE a 0 -1"),
                ask("ZREVRANGE a 0 0 WITHSCORES"),
                ask("ZCARD a"),
                ask("ZSCORE a x"),
                ask("ZADD a 1 x"),
                ask("DEL a"),
                ask("ZCARD a"),
            ],
        ),
        Case::new(
            "a sorted set is no other type, and no other type is a sorted set",
            [
                ask("ZADD a 1 x"),
                ask("GET a"),
                ask("RPUSH a x"),
                ask("SET b x"),
                ask("ZADD b 1 x"),
                ask("ZREM b x"),
                ask("ZSCORE b x"),
                ask("ZCARD b"),
                ask("ZRANGE b 0 -1"),
                ask("ZRANGEBYSCORE b 0 1"),
                ask("ZREVRANGE b 0 0 WITHSCORES"),
                ask("ZREMRANGEBYSCORE b 0 1"),
                ask("ZADD a x x"),
                ask("ZRANGEBYSCORE a x 1"),
                ask("ZREMRANGEBYSCORE a 1 x"),
                ask("ZADD a 1"),
                ask("ZCARD"),
            ],
        ),
        Case::new(
            "out of memory, a sorted set takes no member, and lets members go",
            [
                ask("ZADD a 1 x"),
                ask("ZADD a 2 y"),
                ask("CONFIG SET maxmemory 1"),
                ask("ZADD a 3 x"),
                ask("RPUSH b 1"),
                ask("ZREM a x"),
                ask("ZREMRANGEBYSCORE a -inf +inf"),
                ask("CONFIG SET maxmemory 0"),
                ask("EXISTS a b"),
            ],
        ),
    ]
}

/// The commands of an acquire and a release without a script.
pub(super) fn locks() -> Vec<Case> {
    /// The conditional delete of Valkey from 9.0, and that of Redis from 8.4.
    fn delete(key: &str, value: &str) -> [Step; 2] {
        [words(&["DELIFEQ", key, value]), words(&["DELEX", key, "IFEQ", value])]
    }
    vec![
        Case::new(
            "SET NX GET takes a free lock, and returns the value of a taken one",
            [
                ask("SET lock:a me NX GET PX 500000"),
                ask("GET lock:a"),
                ask("PTTL lock:a").about(500_000),
                ask("SET lock:a you NX GET PX 900000"),
                ask("SET lock:a me NX GET PX 900000"),
                ask("GET lock:a"),
                ask("PTTL lock:a").about(500_000),
                ask("SET lock:a you GET NX PX 900000"),
                ask("SET lock:a you XX GET PX 900000"),
                ask("SET lock:b you XX GET PX 900000"),
                ask("SET lock:a me GET"),
                ask("MGET lock:a lock:b"),
            ],
        ),
        Case::new(
            "SET NX GET takes an expired lock",
            [
                ask("SET lock:a you PX 30"),
                UntilGone("lock:a"),
                ask("SET lock:a me NX GET PX 500000"),
                ask("GET lock:a"),
            ],
        ),
        Case::new(
            "SET NX GET refuses a key of another type, invalid times and unknown options",
            [
                ask("RPUSH lock:a x"),
                ask("SET lock:a me NX GET PX 500000"),
                ask("SET lock:a me NX PX 500000"),
                ask("SET lock:a me NX GET PX 0"),
                ask("SET lock:b me NX GET PX 0"),
                ask("SET lock:b me NX GET PX x"),
                ask("SET lock:b me NX GET PX"),
                ask("SET lock:b me NX XX GET"),
                ask("SET lock:b me NX GET SOON"),
                ask("EXISTS lock:b"),
                ask("LRANGE lock:a 0 -1"),
            ],
        ),
        Case::new(
            "the id of an entry is above the last one, and above 0-0",
            [
                xadd("fences", "*"),
                xadd("fences", "*"),
                ask("PTTL fences"),
                xadd("fences", "5-5"),
                xadd("fences", "0-0"),
                xadd("fences", "x"),
                xadd("fences", "4000000000000-7").compared(As::Exact),
                xadd("fences", "4000000000000-7").compared(As::Exact),
                xadd("fences", "*").compared(As::Exact),
                xadd("fences", "4000000000001").compared(As::Exact),
                words(&["XADD", "fences", "MAXLEN", "0", "*", "f", ""]).compared(As::Exact),
                words(&["XADD", "fences", "maxlen", "=", "0", "*", "f", ""]).compared(As::Exact),
            ],
        ),
        Case::new(
            "after FLUSHALL, ids are as large as before, but for those of the same millisecond",
            [
                xadd("fences", "*"),
                xadd("fences", "*"),
                ask("FLUSHALL"),
                ask("SET timer x PX 5"),
                UntilGone("timer"),
                xadd("fences", "*"),
            ],
        ),
        Case::new(
            "with NOMKSTREAM, an entry makes no stream",
            [
                ask("XADD fences NOMKSTREAM MAXLEN ~ 1 * f x"),
                ask("EXISTS fences"),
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
                .compared(As::Exact),
            ],
        ),
        Case::new(
            "a stream is no other type, and no other type is a stream",
            [
                ask("SET a x"),
                xadd("a", "*"),
                ask("RPUSH b x"),
                xadd("b", "*"),
                xadd("c", "*"),
                ask("GET c"),
                ask("MGET c"),
                ask("RPUSH c x"),
                ask("LRANGE c 0 -1"),
                ask("SET c x NX GET PX 500000"),
                ask("SET c x"),
                ask("GET c"),
                ask("XADD c"),
                ask("XADD c MAXLEN 0"),
            ],
        ),
        Case::new(
            "a conditional delete deletes only a key with this value",
            [ask("SET lock:a me PX 500000")]
                .into_iter()
                .chain(delete("lock:a", "you"))
                .chain([ask("GET lock:a")])
                .chain(delete("lock:a", "me"))
                .chain(delete("lock:a", "me"))
                .chain([ask("EXISTS lock:a"), ask("RPUSH lock:a me")])
                .chain(delete("lock:a", "me"))
                .chain([
                    ask("LRANGE lock:a 0 -1"),
                    ask("DELIFEQ lock:a"),
                    ask("DELIFEQ lock:a me you"),
                    ask("DELEX lock:a IFEQ"),
                    ask("DELEX lock:a IFEQ me you"),
                    ask("delex lock:b ifeq me"),
                ]),
        ),
        Case::new(
            "a server repeats the beginning of a command that it does not have",
            delete(&"a".repeat(100), &"b".repeat(100)),
        ),
        Case::new(
            "out of memory, an acquire by plain commands is refused also if the lock is taken, and a release succeeds",
            [
                ask("SET lock:a me PX 500000"),
                ask("SET lock:b me PX 500000"),
                xadd("fences", "*"),
                ask("CONFIG SET maxmemory 1"),
                ask("SET lock:a you NX GET PX 500000"),
                ask("SET lock:c you NX GET PX 500000"),
                ask("SET lock:c you NX GET PX 0"),
                ask("SET lock:c you NX GET SOON"),
                ask("SET lock:c"),
                xadd("fences", "*"),
                ask("XADD fences"),
                ask("SET watched 1 PX 500000"),
                ask("EXISTS waiters watched"),
            ]
            .into_iter()
            .chain(delete("lock:a", "you"))
            .chain(delete("lock:a", "me"))
            .chain([
                ask("DEL lock:b"),
                ask("CONFIG SET maxmemory 0"),
                ask("EXISTS lock:b lock:c"),
            ]),
        ),
        Case::new(
            "EXISTS counts each key that it is asked for",
            [
                ask("EXISTS waiters watched"),
                ask("SET watched 1 PX 500000"),
                ask("EXISTS waiters watched"),
                ask("RPUSH waiters x"),
                ask("EXISTS waiters watched"),
                ask("EXISTS waiters waiters"),
                ask("EXISTS"),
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
                ask("HELLO").compared(As::Fields(HELLO)),
                ask("HELLO 2").compared(As::Fields(HELLO)),
                ask("HELLO 2 x"),
                ask("HELLO x"),
                ask("PING"),
                ask("ECHO a"),
                ask("HELLO 9"),
                ask("AUTH secret"),
                ask("CLIENT SETNAME a"),
            ],
        ),
        Case::new(
            "each connection has its own database",
            [
                ask("SELECT 1"),
                ask("SET a 1"),
                on(1, "GET a"),
                on(1, "SELECT 1"),
                on(1, "GET a"),
                ask("SELECT 99"),
                ask("SELECT x"),
                ask("GET a"),
            ],
        ),
        Case::new(
            "a master without replicas reports that",
            [
                ask("ROLE"),
                ask("WAIT 0 100"),
                ask("WAIT 1 10"),
                ask("CONFIG GET maxmemory-policy"),
                ask("INFO").compared(As::Fields(INFO)),
            ],
        ),
        Case::new(
            "a subscriber gets the messages in their order, until it unsubscribes",
            [
                on(1, "SUBSCRIBE free other").replies(2),
                ask("PUBLISH free 1"),
                Message(1),
                ask("PUBLISH nobody 1"),
                ask("PUBSUB NUMSUB free nobody"),
                ask("PUBLISH other 2"),
                Message(1),
                on(1, "GET a"),
                on(1, "UNSUBSCRIBE other"),
                on(1, "UNSUBSCRIBE free"),
                on(1, "UNSUBSCRIBE"),
                on(1, "GET a"),
                ask("PUBLISH free 1"),
            ],
        ),
    ]
}
