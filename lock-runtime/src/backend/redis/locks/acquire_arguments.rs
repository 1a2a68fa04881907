//! The arguments of `lua/acquire.lua`, in their order.

use super::{micros, millis};
use crate::backend::redis::master::script_call::ScriptCall;
use crate::backend::{AcquireRequest, Claim, WaitsFor};

/// Appends the arguments to `script`. `channel` is where this manager listens for grants.
pub(super) fn append(script: ScriptCall, claim: &Claim, request: &AcquireRequest, channel: &str) -> ScriptCall {
    let ttl_ms = millis(request.ttl);
    let waited_us = micros(request.waited);
    // Read only if the script has the key of a result.
    let max_result_len = request.max_result_len.unwrap_or(0);
    let script = script.arg((claim.value.text(), ttl_ms, request.fences(), waited_us, max_result_len));
    // Without the further arguments, the claim joins no wait queue.
    let Some(queue) = request.queue else {
        return script;
    };
    // If this is empty, the script takes the time from `waited_us`.
    let arrival = queue.arrival.map(|arrival| arrival.to_string()).unwrap_or_default();
    // The only key on which the claim waits, counted from 1. No key has the number 0.
    let only_key = match queue.waits_for {
        WaitsFor::All => String::new(),
        WaitsFor::Key(index) => (index + 1).to_string(),
        WaitsFor::Nothing => "0".to_owned(),
    };
    let position_ms = millis(queue.position_ttl + queue.sleep);
    let awake_ms = millis(queue.position_ttl);
    // How many fencing tokens a release grants the waiter. With 0, it only tells it to ask.
    let granted_fences = if queue.accepts_grant { queue.fences } else { 0 };
    script
        .arg((arrival, only_key, queue.only_looks))
        .arg((position_ms, awake_ms, granted_fences))
        .arg((queue.calls, queue.request_number, channel))
}
