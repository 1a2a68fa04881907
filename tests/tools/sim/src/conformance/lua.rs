//! The Lua binding: conversions in both directions, errors, and the script cache.

use redis::Script;

use super::Step::Message;
use super::{Case, Step, call, on, send};

fn lua(source: &str) -> Step {
    call("EVAL", source, &["a", "b"], &["7", ""])
}

pub(super) fn binding() -> Vec<Case> {
    let by_hash = || call("EVALSHA", Script::new("return 1").get_hash(), &[], &[]);
    let echo = |number: &str| lua(&format!("return redis.call('ECHO', {number})"));
    vec![
        Case::new(
            "the result of a script becomes a reply",
            [
                lua("return"),
                lua("return 1, 2"),
                lua("return {KEYS, ARGV, type(ARGV[1])}"),
                lua("return {true, false, 3.9, -3.9, '3.9', 2^53, {}, nil, 1}"),
                lua("return {1, name = 2}"),
                lua("return {{ok = 'FINE'}, {err = 'BAD thing'}}"),
                lua("return redis.status_reply('FINE')"),
                lua("return redis.error_reply('BAD thing')"),
            ],
        ),
        Case::new(
            "the reply to a command becomes a Lua value",
            [
                lua("return redis.call('GET', 'a') == false"),
                lua("return redis.call('SET', 'a', '\\0\\255').ok"),
                lua("return {string.byte(redis.call('GET', 'a'), 1, -1)}"),
                lua("return redis.call('SET', 'a', 1, 'NX') == false"),
                lua("return type(redis.call('PTTL', 'a'))"),
                lua("local all = redis.call('MGET', 'b', 'a') return {#all, all[1] == false}"),
                lua("return #redis.call('ZRANGE', 'b', 0, -1)"),
                lua("return type(redis.call('TIME')[1])"),
                lua("redis.call('ZADD', 'b', 1, 'x') return type(redis.call('ZSCORE', 'b', 'x'))"),
            ],
        ),
        Case::new(
            "a number keeps all its digits as an argument, and 14 in a concatenation",
            [
                echo("-1"),
                echo("10 / 2"),
                echo("0.1"),
                echo("1e8"),
                echo("1e17"),
                echo("math.huge"),
                echo("1800000000000.123"),
                echo("1800000000000001"),
                echo("1800000000000001 .. ''"),
                echo("table.concat({1800000000001, 0.1}, ' ')"),
                echo("string.format('%.0f %03d', 1800000000000001, ARGV[1])"),
            ],
        ),
        Case::new(
            "redis.pcall returns an error, and redis.call ends the script without undoing its writes",
            [
                send("ZADD a 1 x"),
                lua("return redis.pcall('GET', 'a')"),
                lua("local reply = redis.pcall('GET', 'a') return {#reply, reply.err}"),
                lua("return {pcall(redis.call, 'GET', 'a')}"),
                lua("redis.call('SET', 'b', 1) redis.call('GET', 'a') redis.call('SET', 'b', 2)"),
                send("GET b"),
            ],
        ),
        Case::new(
            "out of memory, a script may write after a write command that needs none",
            [send("CONFIG SET maxmemory 1"), lua("return redis.call('SET', 'a', 1)")]
                .into_iter()
                .chain(
                    [
                        "'SET', 'b', 1",
                        "'ZRANGE', 'b', 0, -1",
                        "'PUBLISH', 'b', ''",
                        "'DEL', 'b'",
                        "'PEXPIRE', 'b', 1",
                        "'ZREM', 'b', 'x'",
                        "'ZREMRANGEBYSCORE', 'b', 0, 1",
                    ]
                    .map(|first| lua(&format!("redis.pcall({first}) return redis.pcall('SET', 'a', 1)"))),
                )
                .chain([send("CONFIG SET maxmemory 0")]),
        ),
        Case::new(
            "a script publishes messages in their order",
            [
                on(1, "SUBSCRIBE free"),
                lua("return {redis.call('PUBLISH', 'free', 1), redis.call('PUBLISH', 'free', '')}"),
                Message(1),
                Message(1),
            ],
        ),
        Case::new(
            "the server knows a script's hash after it got the source, until SCRIPT FLUSH",
            [by_hash(), lua("return 1"), by_hash(), send("SCRIPT FLUSH"), by_hash()],
        ),
        Case::new(
            "a script cannot have more keys than arguments",
            [send("EVAL return 2 a")],
        ),
    ]
}
