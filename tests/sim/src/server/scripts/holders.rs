//! The scripts for locks with several holders, and for claims that want several locks.

use super::modes::{end_with_last, is_compatible, is_reserved, mode_of, most_holders, oldest};
use super::waiters::{
    self, float, grant, is_mine, join_queue, leave_queue, notify_first, notify_sharing, now, own_position, refused,
    split,
};
use super::{Call, Raised, called, fences, number};
use crate::server::resp::Reply;

/// The number of keys for each lock in `acquire_together.lua`.
const KEYS_PER_LOCK: usize = 4;

/// The first request of a claim.
const FIRST_REQUEST: &[u8] = b"1";

/// The result of the function `can_take`.
struct Turn {
    can: bool,
    /// The waiter that is in the way, and for how many ms.
    waiter: Option<(Vec<u8>, f64)>,
    /// The position that will be behind the claim in the queue.
    next: Option<Vec<u8>>,
}

impl Turn {
    /// The claim has the lock already.
    const HOLDS: Self = Self {
        can: true,
        waiter: None,
        next: None,
    };
}

/// `acquire_together.lua`
pub(super) fn acquire_together(call: &mut Call<'_>) -> Result<Reply, Raised> {
    let (me, position_ttl, request) = (call.arg(0), call.arg(4), call.arg(6));
    let mut waits_since = now(call) - number(Some(call.arg(8))).unwrap_or(f64::NAN);
    let places: Vec<_> = (0..call.keys.len()).step_by(KEYS_PER_LOCK).collect();
    if request != FIRST_REQUEST {
        for &place in &places {
            call.place = place;
            let position = own_position(call).and_then(|(_, position)| split(&position));
            if let Some(since) = position.and_then(|position| number(Some(position.count))) {
                waits_since = waits_since.min(since);
            }
        }
    }
    let mut found = Vec::new();
    for &place in &places {
        call.place = place;
        let held = match read_lock(call)? {
            Ok(held) => held,
            Err(error) => return Ok(Reply::Error(error)),
        };
        let turn = can_take(call, held.as_deref(), waits_since)?;
        if !turn.can {
            let (holder, left) = match held {
                Some(held) => holder_and_end(call, held, turn.waiter)?,
                None => turn.waiter.unwrap_or_default(),
            };
            if position_ttl != b"0" {
                join_queue(call, format!("{waits_since:.0}").into_bytes(), turn.next.as_deref())?;
            }
            if request != FIRST_REQUEST {
                for (index, &other) in places.iter().enumerate().filter(|(_, other)| **other != place) {
                    call.place = other;
                    release(call, 0.0, &call.arg(9 + index))?;
                }
            }
            return Ok(refused(left, holder));
        }
        found.push(held);
    }
    let fences = match fences::fences(call, &call.arg(2)) {
        Ok(fences) => fences,
        Err(refused) => return Ok(Reply::Error(refused)),
    };
    for (&place, held) in places.iter().zip(found) {
        call.place = place;
        let joins = take(call, held.is_some())?;
        call.note_grant(&call.lock(), &me, fences.clone());
        if joins && mode_of(&me).is_some() {
            call.note_join();
        }
    }
    Ok(Reply::bulk(fences.start.to_string()))
}

/// The holder that is named to a claim that does not get its lock, and after how many ms the claim may get it. `held`: the
/// value in the lock. `waiter`: the waiter that is in the way, and for how many ms.
fn holder_and_end(
    call: &mut Call<'_>,
    held: Vec<u8>,
    waiter: Option<(Vec<u8>, f64)>,
) -> Result<(Vec<u8>, f64), Raised> {
    let (lock, holders, now) = (call.lock(), call.holders().unwrap_or_default(), now(call));
    let mut left = call.pttl(&lock);
    if is_compatible(mode_of(&call.arg(0)), mode_of(&held))
        && let Some((_, first)) = called(call.data.zrange(&holders))?.first()
    {
        left = left.min(first - now);
    }
    if let Some((_, waits)) = waiter {
        left = left.min(waits);
    }
    let (holder, _) = oldest(call, held, Some(&holders), now);
    Ok((holder, left))
}

/// The last loop of `acquire_together.lua`, for one lock. Returns whether the claim did not share the lock before.
fn take(call: &mut Call<'_>, is_held: bool) -> Result<bool, Raised> {
    let (lock, holders) = (call.lock(), call.holders().unwrap_or_default());
    let (me, ttl, is_first_request) = (call.arg(0), call.arg(1), call.arg(6) == FIRST_REQUEST);
    let is_together = mode_of(&me).is_some();
    let is_new = !is_together || !is_held;
    let (mut joins, now) = (true, now(call));
    if is_new {
        call.data.del(&holders);
    }
    if is_together {
        let own = own_value(call, is_first_request).unwrap_or_else(|| me.clone());
        joins = !called(call.data.zrem(&holders, &own))?;
        let until = now + number(Some(ttl.clone())).unwrap_or(f64::NAN);
        called(call.data.zadd(&holders, until, &me))?;
    }
    if is_new {
        called(call.data.set(&lock, &me, Some(&ttl)))?;
    }
    if is_together {
        end_with_last(call, &lock, &holders, now)?;
    }
    leave_queue(call);
    if is_together && is_new {
        let count = called(call.data.zrange(&holders))?.len();
        notify_sharing(call, count, mode_of(&me));
    }
    Ok(joins)
}

/// The function `own_value`.
fn own_value(call: &mut Call<'_>, is_first_request: bool) -> Option<Vec<u8>> {
    let (holders, me) = (call.holders()?, call.arg(0));
    if matches!(call.data.zscore(&holders, &me), Ok(Some(_)) | Err(_)) {
        return Some(me);
    }
    if is_first_request {
        return None;
    }
    let values = call.data.zrange(&holders).unwrap_or_default();
    let mut values = values.into_iter().map(|(value, _)| value);
    values.find(|value| is_mine(&me, value))
}

/// The function `read_lock`. The inner error is an error reply of the server.
fn read_lock(call: &mut Call<'_>) -> Result<Result<Option<Vec<u8>>, String>, Raised> {
    let (lock, me) = (call.lock(), call.arg(0));
    let held = call.data.get(&lock);
    if !matches!(&held, Ok(held) if held.as_ref().is_none_or(|held| is_reserved(held))) {
        return Ok(held);
    }
    for _ in 0..waiters::MAX_SKIPPED {
        let Some(first) = waiters::first_position(call) else {
            return Ok(Ok(None));
        };
        if let Some(position) = split(&first) {
            let is_valid = position.valid_until >= now(call);
            if is_mine(&me, &position.claim) || (is_valid && position.ttl == b"0") {
                return Ok(Ok(None));
            }
            if is_valid {
                grant(call, None)?;
                return Ok(call.data.get(&lock));
            }
        }
        waiters::pop(call);
    }
    Ok(Ok(None))
}

/// The function `can_take`.
fn can_take(call: &mut Call<'_>, held: Option<&[u8]>, waits_since: f64) -> Result<Turn, Raised> {
    let (me, now) = (call.arg(0), now(call));
    let mode = mode_of(&me);
    let most = if mode.is_some() { most_holders(mode) } else { 1.0 };
    if held.is_some_and(|held| is_mine(&me, held)) && mode.is_none() {
        return Ok(Turn::HOLDS);
    }
    let (mut can, mut count) = (held.is_none_or(|held| is_compatible(mode, mode_of(held))), 0);
    if held.is_some() && can {
        let holders = call.holders().unwrap_or_default();
        called(call.data.zremrangebyscore(&holders, f64::NEG_INFINITY, now))?;
        if own_value(call, call.arg(6) == FIRST_REQUEST).is_some() {
            return Ok(Turn::HOLDS);
        }
        count = called(call.data.zrange(&holders))?.len();
    }
    let (mut waiter, mut next) = (None, None);
    for stored in waiters::positions(call) {
        let Some(position) = split(&stored) else {
            continue;
        };
        if is_mine(&me, &position.claim) {
            break;
        }
        if position.ttl == b"0" && number(Some(position.count)).is_some_and(|since| since > waits_since) {
            next = Some(stored);
            break;
        }
        if position.valid_until >= now {
            let other = mode_of(&position.claim);
            can = can && is_compatible(mode, other) && float(count) < most_holders(other);
            count += 1;
            waiter = Some((position.claim, position.valid_until - now));
        }
    }
    can = can && float(count) < most;
    Ok(Turn { can, waiter, next })
}

/// `release_holder.lua`
pub(super) fn release_holder(call: &mut Call<'_>) -> Result<Reply, Raised> {
    let (stay, channel) = (number(Some(call.arg(1))).unwrap_or(f64::NAN), call.arg(2));
    release(call, stay, &channel)
}

/// The function `release`.
fn release(call: &mut Call<'_>, stay: f64, channel: &[u8]) -> Result<Reply, Raised> {
    let (lock, holders, now) = (call.lock(), call.holders().unwrap_or_default(), now(call));
    let was_waiting = leave_queue(call);
    let held = match call.data.get(&lock) {
        Ok(held) => held,
        Err(error) => return Ok(Reply::Error(error)),
    };
    let (mut has_held, mut own_end) = (false, None);
    if let Some(mode) = held.as_deref().and_then(mode_of) {
        called(call.data.zremrangebyscore(&holders, f64::NEG_INFINITY, now))?;
        let own = own_value(call, false);
        has_held = own.is_some();
        if let Some(own) = own {
            own_end = called(call.data.zscore(&holders, &own))?;
            called(call.data.zrem(&holders, &own))?;
            if stay > 0.0 {
                called(call.data.zadd(&holders, now + stay, &own))?;
            }
        }
        if end_with_last(call, &lock, &holders, now)? {
            let last_end = called(call.data.zrange(&holders))?.last().map(|(_, end)| *end);
            if has_held && last_end < own_end {
                notify_first(call);
            }
            if has_held || was_waiting {
                let count = called(call.data.zrange(&holders))?.len();
                notify_sharing(call, count, Some(mode));
            }
            if has_held && !channel.is_empty() {
                call.publish(channel.to_vec(), Vec::new());
            }
            return Ok(Reply::Int(has_held.into()));
        }
    } else if let Some(held) = held.filter(|held| !is_reserved(held)) {
        if !is_mine(&call.arg(0), &held) {
            return Ok(Reply::Int(2));
        }
        has_held = true;
    }
    if (has_held || was_waiting) && grant(call, None)?.is_none() {
        call.data.del(&lock);
        if !channel.is_empty() {
            call.publish(channel.to_vec(), Vec::new());
        }
    }
    Ok(Reply::Int(has_held.into()))
}

/// `renew_holders.lua`
pub(super) fn renew_holders(call: &mut Call<'_>) -> Result<Reply, Raised> {
    let (now, count) = (now(call), call.args.len() / 2);
    let mut replies = Vec::new();
    for index in 0..count {
        let key = |index| call.key(index).unwrap_or_default();
        let (lock, holders) = (key(2 * index), key(2 * index + 1));
        let (value, ttl) = (call.arg(index), call.arg(count + index));
        let held = call.data.get(&lock);
        let is_together = matches!(&held, Ok(Some(held)) if mode_of(held).is_some());
        let valid_until = if is_together {
            call.data.zscore(&holders, &value).unwrap_or_default()
        } else {
            None
        };
        replies.push(if valid_until.is_some_and(|until| until > now) {
            called(call.data.pexpire(&holders, &ttl))?;
            let ttl = number(Some(ttl)).unwrap_or(f64::NAN);
            called(call.data.zadd(&holders, now + ttl, &value))?;
            end_with_last(call, &lock, &holders, now)?;
            b'1'
        } else if held == Ok(None) || is_together {
            b'0'
        } else {
            b'2'
        });
    }
    Ok(Reply::Bulk(replies))
}
