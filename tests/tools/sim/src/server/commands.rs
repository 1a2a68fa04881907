//! The commands for data. Clients send them, and scripts call them.

use super::resp::Reply;
use super::store::{View, reply};
use super::version::Version;

pub(super) fn wrong_arguments(name: &str) -> Reply {
    Reply::Error(format!("ERR wrong number of arguments for '{name}' command"))
}

/// The reply to a command that this version of the server does not have.
fn unknown(version: Version, command: &[Vec<u8>]) -> Reply {
    /// The error quotes at most this many bytes of the arguments.
    const MAX_REPEATED: usize = 128;
    let Some((name, arguments)) = command.split_first() else {
        return Reply::error("ERR unknown command");
    };
    let (open, close) = if version.is_before_7() {
        ("`", "`, ")
    } else {
        ("'", "' ")
    };
    let mut repeated = Vec::new();
    for argument in arguments {
        let Some(left @ 1..) = MAX_REPEATED.checked_sub(repeated.len()) else {
            break;
        };
        let argument = &argument[..left.min(argument.len())];
        repeated.extend([open.as_bytes(), argument, close.as_bytes()].concat());
    }
    let quote = close.trim_end_matches([',', ' ']);
    Reply::Error(format!(
        "ERR unknown command {open}{}{quote}, with args beginning with: {}",
        String::from_utf8_lossy(name),
        String::from_utf8_lossy(&repeated)
    ))
}

/// Splits a command into its lowercase name and its arguments.
pub(super) fn split(command: &[Vec<u8>]) -> (String, &[Vec<u8>]) {
    let name = command.first().map(|name| String::from_utf8_lossy(name).to_lowercase());
    (name.unwrap_or_default(), command.get(1..).unwrap_or_default())
}

/// Executes one command.
pub(super) fn execute(data: &mut View<'_>, command: &[Vec<u8>]) -> Reply {
    let (name, arguments) = split(command);
    let (name, version) = (name.as_str(), data.version);
    let reply = match (name, arguments) {
        ("getrange", [key, from, to]) => reply(
            data.get(key)
                .and_then(|text| range(text.unwrap_or_default(), from, to))
                .map(Reply::Bulk),
        ),
        ("get", [key]) => reply(data.get(key).map(text)),
        ("mget", keys) if !keys.is_empty() => {
            // A key of another type counts as missing.
            let values = keys.iter().map(|key| data.get(key).map_or(Reply::Nil, text));
            Reply::Array(values.collect())
        }
        ("set", [key, value, options @ ..]) => reply(set(data, key, value, options)),
        ("del", keys) if !keys.is_empty() => count(keys.iter().filter(|key| data.del(key))),
        ("exists", keys) if !keys.is_empty() => count(keys.iter().filter(|key| data.exists(key))),
        ("pttl", [key]) => Reply::Int(data.pttl(key)),
        ("pexpire", [key, ttl]) => reply(data.pexpire(key, ttl).map(|done| Reply::Int(done.into()))),
        ("zadd", [key, score, member]) => reply(zadd(data, key, score, member)),
        ("zrem", [key, member]) => reply(data.zrem(key, member).map(|removed| Reply::Int(removed.into()))),
        ("zscore", [key, member]) => reply(data.zscore(key, member).map(|score| score.map_or(Reply::Nil, number))),
        ("zcard", [key]) => reply(data.zcard(key).map(|members| count(0..members))),
        ("zrange" | "zrevrange", [key, from, to, options @ ..]) => reply(data.zrange(key, ..).and_then(|mut all| {
            if name == "zrevrange" {
                all.reverse();
            }
            members(range(all, from, to)?, options)
        })),
        ("zrangebyscore", [key, least, most]) => reply(zrangebyscore(data, key, least, most)),
        ("zremrangebyscore", [key, least, most]) => reply(zremrangebyscore(data, key, least, most)),
        ("xadd", [key, nomkstream, _, _, _, _, ..])
            if nomkstream.eq_ignore_ascii_case(b"nomkstream") && !data.exists(key) =>
        {
            Reply::Nil
        }
        ("xadd", [key, options @ .., id, _field, _value]) if is_trimmed(options) => {
            reply(data.xadd(key, id).map(|id| Reply::bulk(id.to_string())))
        }
        ("xadd", [_, _, _, _, ..]) => Reply::error("ERR the simulated server does not know this form of XADD"),
        ("time", []) => {
            let (seconds, micros) = data.time();
            Reply::Array([seconds, micros].map(|part| Reply::bulk(part.to_string())).into())
        }
        ("publish", [channel, message]) => Reply::Int(data.publish(channel, message)),
        ("pubsub", [what, channels @ ..]) if what.eq_ignore_ascii_case(b"numsub") => {
            let counted = |channel: &Vec<u8>| [Reply::bulk(channel.as_slice()), count(data.subscribers(channel))];
            Reply::Array(channels.iter().flat_map(counted).collect())
        }
        ("ping", []) => Reply::Status("PONG".into()),
        ("echo", [message]) => Reply::bulk(message.as_slice()),
        ("role", []) => Reply::Array(vec![Reply::bulk("master"), Reply::Int(0), Reply::Array(Vec::new())]),
        ("client", [what, _]) if what.eq_ignore_ascii_case(b"setname") => Reply::OK,
        (
            "get" | "mget" | "set" | "del" | "exists" | "pttl" | "pexpire" | "zadd" | "zrem" | "zscore" | "zcard"
            | "zrangebyscore" | "zremrangebyscore" | "xadd" | "time" | "echo" | "role" | "publish" | "subscribe",
            _,
        ) => wrong_arguments(name),
        _ => unknown(version, command),
    };
    data.log.check(name, &reply);
    reply
}

fn text(value: Option<Vec<u8>>) -> Reply {
    value.map_or(Reply::Nil, Reply::Bulk)
}

pub(super) fn texts(values: Vec<Vec<u8>>) -> Reply {
    Reply::Array(values.into_iter().map(Reply::Bulk).collect())
}

fn count<T>(found: impl Iterator<Item = T>) -> Reply {
    Reply::Int(i64::try_from(found.count()).unwrap_or(i64::MAX))
}

pub(super) fn integer(text: &[u8]) -> Result<i64, String> {
    let number = str::from_utf8(text).ok().and_then(|text| text.parse().ok());
    number.ok_or_else(|| "ERR value is not an integer or out of range".to_owned())
}

/// The elements between two indexes, both included. A negative index counts from the end.
fn range<T>(mut all: Vec<T>, from: &[u8], to: &[u8]) -> Result<Vec<T>, String> {
    let length = i64::try_from(all.len()).unwrap_or(i64::MAX);
    let index = |text| integer(text).map(|index| if index < 0 { length + index } else { index });
    all.truncate(usize::try_from(index(to)?).map_or(0, |last| last + 1));
    Ok(all.split_off(usize::try_from(index(from)?).unwrap_or(0).min(all.len())))
}

/// Members of a sorted set, with their scores if the options ask for them.
fn members(found: Vec<(Vec<u8>, f64)>, options: &[Vec<u8>]) -> Result<Reply, String> {
    let found = found.into_iter();
    match options {
        [] => Ok(texts(found.map(|(member, _)| member).collect())),
        [option] if option.eq_ignore_ascii_case(b"withscores") => {
            let pairs = found.flat_map(|(member, score)| [Reply::Bulk(member), number(score)]);
            Ok(Reply::Array(pairs.collect()))
        }
        _ => Err("ERR the simulated server does not know these options".to_owned()),
    }
}

/// Formats a score. The library uses only integer scores, which all versions format alike.
fn number(score: f64) -> Reply {
    Reply::bulk(score.to_string())
}

fn score(text: &[u8]) -> Option<f64> {
    let score: f64 = str::from_utf8(text).ok()?.parse().ok()?;
    (!score.is_nan()).then_some(score)
}

fn zadd(data: &mut View<'_>, key: &[u8], given: &[u8], member: &[u8]) -> Result<Reply, String> {
    data.need_memory()?;
    let score = score(given).ok_or("ERR value is not a valid float")?;
    data.zadd(key, score, member).map(|is_new| Reply::Int(is_new.into()))
}

/// Parses the inclusive bounds of a score range.
fn scores(least: &[u8], most: &[u8]) -> Result<(f64, f64), String> {
    let both = score(least).zip(score(most));
    both.ok_or_else(|| "ERR min or max is not a float".to_owned())
}

fn zrangebyscore(data: &mut View<'_>, key: &[u8], least: &[u8], most: &[u8]) -> Result<Reply, String> {
    let (least, most) = scores(least, most)?;
    let members = data.zrange(key, least..=most)?;
    Ok(texts(members.into_iter().map(|(member, _)| member).collect()))
}

fn zremrangebyscore(data: &mut View<'_>, key: &[u8], least: &[u8], most: &[u8]) -> Result<Reply, String> {
    let (least, most) = scores(least, most)?;
    let removed = data.zremrangebyscore(key, least, most)?;
    Ok(Reply::Int(i64::try_from(removed).unwrap_or(i64::MAX)))
}

/// Whether the `XADD` options have the supported form, `[NOMKSTREAM] MAXLEN [~|=] count`. The count
/// is ignored, because entries are not stored.
fn is_trimmed(options: &[Vec<u8>]) -> bool {
    let options = match options {
        [first, others @ ..] if first.eq_ignore_ascii_case(b"nomkstream") => others,
        options => options,
    };
    let number = match options {
        [maxlen, limit @ .., number] if maxlen.eq_ignore_ascii_case(b"maxlen") => match limit {
            [] => number,
            [exactness] if matches!(exactness.as_slice(), b"~" | b"=") => number,
            _ => return false,
        },
        _ => return false,
    };
    !number.is_empty() && number.iter().all(u8::is_ascii_digit)
}

fn set(data: &mut View<'_>, key: &[u8], value: &[u8], options: &[Vec<u8>]) -> Result<Reply, String> {
    const SYNTAX: &str = "ERR syntax error";
    data.need_memory()?;
    let (mut ttl, mut must_exist, mut returns_old, mut keeps_ttl) = (None, None, false, false);
    let mut options = options.iter();
    while let Some(option) = options.next() {
        match option.to_ascii_lowercase().as_slice() {
            b"nx" if must_exist != Some(true) => must_exist = Some(false),
            b"xx" if must_exist != Some(false) => must_exist = Some(true),
            b"get" => returns_old = true,
            b"keepttl" => keeps_ttl = true,
            b"px" => ttl = Some(options.next().ok_or(SYNTAX)?.as_slice()),
            _ => return Err(SYNTAX.to_owned()),
        }
    }
    if returns_old && must_exist == Some(false) && data.version.is_before_7() {
        return Err(SYNTAX.to_owned());
    }
    if let Some(ttl) = ttl {
        data.expiry_of_set(ttl)?;
    }
    let old = if returns_old { text(data.get(key)?) } else { Reply::Nil };
    if must_exist.is_some_and(|must_exist| must_exist != data.exists(key)) {
        return Ok(old);
    }
    if keeps_ttl && data.exists(key) {
        data.replace(key, value);
    } else {
        data.set(key, value, ttl)?;
    }
    Ok(if returns_old { old } else { Reply::OK })
}
