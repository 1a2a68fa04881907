//! The arguments of `lua/acquire.lua`, in their order.

use redis::{RedisWrite, ToRedisArgs};

use super::{micros, millis};
use crate::backend::{AcquireRequest, Claim, QueueRequest, WaitsFor};

pub(super) struct AcquireArguments<'a> {
    value: String,
    ttl_ms: u64,
    fences: u64,
    waited_us: u64,
    /// Read only if the script has the key of a result.
    max_result_len: usize,
    /// `None` sends nothing, and the claim then joins no wait queue.
    waiter: Option<WaiterArguments<'a>>,
}

struct WaiterArguments<'a> {
    /// `None` takes the time from `waited_us`.
    arrival: OrEmpty<u64>,
    /// The only key on which the claim waits, counted from 1. No key has the number 0. `None` waits
    /// on all.
    only_key: OrEmpty<usize>,
    only_looks: bool,
    position_ms: u64,
    awake_ms: u64,
    /// How many fencing tokens a release grants the waiter. With 0, it only tells it to ask.
    granted_fences: u64,
    calls: u64,
    request_number: u64,
    channel: &'a str,
}

/// Sends `None` as an empty text, so that the later arguments keep their places.
struct OrEmpty<T>(Option<T>);

impl<'a> AcquireArguments<'a> {
    /// `channel` is where this manager listens for grants.
    pub(super) fn new(claim: &Claim, request: &AcquireRequest, channel: &'a str) -> Self {
        Self {
            value: claim.value.text(),
            ttl_ms: millis(request.ttl),
            fences: request.fences(),
            waited_us: micros(request.waited),
            max_result_len: request.max_result_len.unwrap_or(0),
            waiter: request.queue.map(|queue| WaiterArguments::new(queue, channel)),
        }
    }
}

impl<'a> WaiterArguments<'a> {
    fn new(queue: QueueRequest, channel: &'a str) -> Self {
        let only_key = match queue.waits_for {
            WaitsFor::All => None,
            WaitsFor::Key(index) => Some(index + 1),
            WaitsFor::Nothing => Some(0),
        };
        Self {
            arrival: OrEmpty(queue.arrival),
            only_key: OrEmpty(only_key),
            only_looks: queue.only_looks,
            position_ms: millis(queue.position_ttl + queue.sleep),
            awake_ms: millis(queue.position_ttl),
            granted_fences: if queue.accepts_grant { queue.fences } else { 0 },
            calls: queue.calls,
            request_number: queue.request_number,
            channel,
        }
    }
}

impl ToRedisArgs for AcquireArguments<'_> {
    fn write_redis_args<W: ?Sized + RedisWrite>(&self, out: &mut W) {
        (
            &self.value,
            self.ttl_ms,
            self.fences,
            self.waited_us,
            self.max_result_len,
        )
            .write_redis_args(out);
        if let Some(waiter) = &self.waiter {
            (&waiter.arrival, &waiter.only_key, waiter.only_looks).write_redis_args(out);
            (waiter.position_ms, waiter.awake_ms, waiter.granted_fences).write_redis_args(out);
            (waiter.calls, waiter.request_number, waiter.channel).write_redis_args(out);
        }
    }
}

impl<T: ToRedisArgs> ToRedisArgs for OrEmpty<T> {
    fn write_redis_args<W: ?Sized + RedisWrite>(&self, out: &mut W) {
        match &self.0 {
            Some(value) => value.write_redis_args(out),
            None => out.write_arg(b""),
        }
    }
}
