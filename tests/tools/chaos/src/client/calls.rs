//! The calls that a client makes: with the attribute, with `run`, and with a guard. Some are
//! cancelled.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use fastrand::Rng;
use lock_runtime::{LockError, current, distributed_lock};
use lock_tests::platform;

use super::body::{Timing, hold};
use super::{BUSY, Context, EXPORT, HOT, LEADER, MANY, PERMITS, TTL, name, report};
use crate::overload;
use crate::protocol::Line;

pub(super) struct Call {
    pub(super) key: u64,
    pub(super) timing: Timing,
    /// The time just before the call.
    pub(super) requested: u64,
    /// The body has started, and will report its own end.
    pub(super) started: AtomicBool,
}

impl Call {
    fn new(key: u64, timing: Timing) -> Self {
        Self {
            key,
            timing,
            requested: platform::now(),
            started: AtomicBool::new(false),
        }
    }
}

/// Makes random calls until the input ends.
pub(super) async fn until_the_end(context: Arc<Context>, mut random: Rng) {
    while !context.end.load(Ordering::SeqCst) {
        let key = if random.bool() {
            random.u64(..HOT)
        } else {
            HOT + random.u64(..MANY)
        };
        let call = Call::new(key, Timing::drawn(key, &mut random));
        let wait = Duration::from_millis(if random.bool() { 0 } else { random.u64(200..2000) });
        let (style, mut other) = (random.u8(..5), random.fork());
        let calling = async {
            match style {
                0 if call.key < HOT => annotated(&context, &call, call.key).await,
                0 | 1 => with_a_body(&context, &call, wait).await,
                2 => transfer(&context, &call, &mut other, wait).await,
                _ => with_a_guard(&context, &call, wait).await,
            }
        };
        if random.u8(..50) == 0 {
            // Cancel the call, either before the reply or in the middle of the body.
            let patience = Duration::from_millis(random.u64(..12));
            match tokio::time::timeout(patience, calling).await {
                Ok(result) => report_error(&call, result),
                Err(_) if call.started.load(Ordering::SeqCst) => {}
                Err(_) => report(&Line::Unknown),
            }
        } else {
            report_error(&call, calling.await);
        }
        tokio::time::sleep(Duration::from_millis(random.u64(2..40))).await;
    }
}

/// Acquires a permit again and again until the input ends.
pub(super) async fn export_until_the_end(context: Arc<Context>, mut random: Rng) {
    while !context.end.load(Ordering::SeqCst) {
        let call = Call::new(EXPORT, Timing::idle(&mut random));
        let request = context.manager.lock(name(EXPORT)).ttl(TTL).permits(PERMITS);
        report_error(&call, request.run(body(&context, &call)).await);
    }
}

pub(super) async fn overload_until_the_end(context: Arc<Context>, mut random: Rng) {
    let call = || {
        let (context, call) = (Arc::clone(&context), Call::new(BUSY, Timing::idle(&mut random)));
        async move {
            match with_a_body(&context, &call, Duration::from_secs(60)).await {
                Ok(()) => report(&Line::Served),
                failed => report_error(&call, failed),
            }
        }
    };
    overload::arrive(|| context.end.load(Ordering::SeqCst), call).await;
}

/// Updates two counters under two locks.
async fn transfer(context: &Context, call: &Call, random: &mut Rng, wait: Duration) -> Result<(), LockError> {
    let to = (call.key + random.u64(1..HOT + MANY)) % (HOT + MANY);
    let other = Call::new(to, Timing::drawn(to, random));
    let request = context.manager.lock_all([name(call.key), name(to)]).ttl(TTL).wait(wait);
    let bodies = async {
        tokio::join!(body(context, call), body(context, &other));
    };
    request.run(bodies).await
}

/// Campaigns for leadership again and again until the input ends.
pub(super) async fn lead_until_the_end(context: Arc<Context>, mut random: Rng) {
    while !context.end.load(Ordering::SeqCst) {
        let call = Call::new(LEADER, Timing::drawn(LEADER, &mut random));
        let election = context.manager.election(name(LEADER)).ttl(TTL);
        report_error(&call, election.lead(|lease| hold(&context, &call, lease)).await);
    }
}

/// Reports an outcome that the body has not reported.
fn report_error(call: &Call, result: Result<(), LockError>) {
    let Err(error) = result else { return };
    let started = call.started.load(Ordering::SeqCst);
    let reason = error.to_string();
    report(&match error.lost_reason() {
        // The body has reported the loss.
        Some(_) if started => return,
        Some(cause) => Line::LostOutside {
            cause: format!("{cause:?} before the body"),
        },
        None if error.is_conflict() => Line::Conflict,
        None if error.is_unavailable() && is_without_reply(&reason) => Line::Unknown,
        None if error.is_unavailable() => Line::Unavailable,
        None => Line::Error(reason),
    });
}

/// Whether the error message means that a request was sent and got no reply.
fn is_without_reply(reason: &str) -> bool {
    ["timed out", "broke", "ttl was left"]
        .iter()
        .any(|sign| reason.contains(sign))
}

#[distributed_lock(
    key = "hot:<number>",
    ttl = "2s",
    on_conflict = "retry",
    wait = "1500ms",
    on_lost = "abort"
)]
async fn annotated(context: &Context, call: &Call, number: u64) -> Result<(), LockError> {
    body(context, call).await;
    Ok(())
}

async fn with_a_body(context: &Context, call: &Call, wait: Duration) -> Result<(), LockError> {
    let request = context.manager.lock(name(call.key)).ttl(TTL).wait(wait);
    request.run(body(context, call)).await
}

async fn with_a_guard(context: &Context, call: &Call, wait: Duration) -> Result<(), LockError> {
    let guard = context
        .manager
        .lock(name(call.key))
        .ttl(TTL)
        .wait(wait)
        .acquire()
        .await?;
    let lease = guard.lease().clone();
    tokio::select! {
        biased;
        _ = lease.lost() => {}
        () = hold(context, call, lease.clone()) => {}
    }
    let was_held = lease.is_held();
    let result = guard.release().await;
    // The body ended with a valid lease, but the release has found it lost.
    if was_held && let Some(cause) = result.as_ref().err().and_then(LockError::lost_reason) {
        report(&Line::LostOutside {
            cause: format!("{cause:?} at the release"),
        });
        return Ok(());
    }
    match result {
        Err(error) if error.is_unavailable() => {
            report(&Line::Unreleased);
            Ok(())
        }
        result => result,
    }
}

async fn body(context: &Context, call: &Call) {
    match current() {
        Some(lease) => hold(context, call, lease).await,
        None => report(&Line::Error("no lease in a body".to_owned())),
    }
}
