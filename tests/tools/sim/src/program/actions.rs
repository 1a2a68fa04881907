//! The ways in which a task uses a lock.

use std::time::Duration;

use fastrand::Rng;
use lock_runtime::{LockError, LockGuard, LockManager, LostReason, current};

use super::holding::Held;
use super::{Context, Wanted, in_mode, request};
use crate::observer::Mode;
use crate::plan::{millis, pick};

/// Runs random actions until the faults end.
pub(super) async fn work(context: Context, manager: LockManager, mut rng: Rng) {
    while context.clock.now() < context.plan.chaos {
        let request = request(&context, &manager, &mut rng);
        match rng.u32(..11) {
            0..4 => guarded(&context, request, &mut rng).await,
            4..8 => body(&context, &manager, request, &mut rng).await,
            8 => cancelled(&context, request, &mut rng).await,
            9 => unpolled(&context, request, &mut rng).await,
            _ => inspect(&context, &manager, &mut rng).await,
        }
        tokio::time::sleep(millis(rng.u64(..30))).await;
    }
}

/// Acquires a guard.
async fn guarded(context: &Context, Wanted { request, mode }: Wanted, rng: &mut Rng) {
    let requested = context.clock.now();
    let acquired = if rng.u32(..4) == 0 {
        request.try_acquire().await
    } else {
        request.acquire().await.map(Some)
    };
    match acquired {
        Ok(Some(guard)) => keep(context, guard, mode, requested, rng).await,
        Ok(None) => {
            context.observer().tally.conflicts += 1;
            context.note("finds it held");
        }
        Err(error) => context.failed(&error),
    }
}

/// Works under a guard, and then releases or drops it.
async fn keep(context: &Context, guard: LockGuard, mode: Mode, requested: Duration, rng: &mut Rng) {
    let held = Held::new(context, guard.lease(), mode, requested);
    held.work(rng).await;
    drop(held);
    if rng.bool() {
        return drop(guard);
    }
    match guard.release().await {
        Ok(()) => context.note("has released"),
        Err(error) if error.is_lost() => context.note("had lost it"),
        Err(error) if error.is_unavailable() => context.note("releases later"),
        Err(error) => context.violation(&format!("a release: {error}")),
    }
}

/// Runs a body, which may re-enter the lock.
async fn body(context: &Context, manager: &LockManager, Wanted { request, mode }: Wanted, rng: &mut Rng) {
    let requested = context.clock.now();
    let keeps_on = rng.u32(..4) == 0;
    let enters = rng.u32(..3) == 0;
    let request = if keeps_on {
        request.continue_when_lost()
    } else {
        request
    };
    let mut inner = rng.fork();
    let mut hold = None;
    let noted = &mut hold;
    let ran = request.run(async move {
        let Some(lease) = current() else {
            return context.violation("a body runs without a lease");
        };
        let held = Held::new(context, &lease, mode, requested);
        *noted = Some(held.id());
        held.work(&mut inner).await;
        if enters {
            // Re-enter in the same mode, because a shared lease cannot become exclusive.
            let again = in_mode(manager.lock(lease.key().clone()), mode).reentrant();
            let again = again.acquire().await;
            enter(context, &held, &lease, again, &mut inner).await;
        }
    });
    match (ran.await, hold) {
        (Ok(()), _) => context.note("has run"),
        (Err(LockError::Lost { reason, .. }), Some(id)) => {
            let now = context.clock.now();
            context.observer().stopped(id, reason, now);
        }
        (Err(error), None) => context.failed(&error),
        (Err(error), Some(_)) => context.violation(&format!("a body that ran: {error}")),
    }
}

/// Checks that a re-entry shares the hold and its fencing token.
async fn enter(
    context: &Context,
    held: &Held<'_>,
    lease: &lock_runtime::Lease,
    again: Result<LockGuard, LockError>,
    rng: &mut Rng,
) {
    match again {
        Ok(guard) => {
            context.observer().tally.reentered += 1;
            if guard.fence() != lease.fence() {
                context.violation("a re-entry has another fence");
            }
            held.work(rng).await;
            let released = guard.release().await;
            if released.is_ok()
                && lease
                    .ensure_held()
                    .is_err_and(|error| error.lost_reason() == Some(LostReason::Missing))
            {
                // A released lease also reports `Missing`, but without notifying its watcher.
                tokio::time::sleep(millis(2)).await;
                if !context.observer().is_over(held.id()) {
                    context.violation("the end of a re-entry ended the hold");
                }
            }
        }
        Err(error) if error.is_lost() => context.note("cannot enter again: it is lost"),
        Err(error) => context.violation(&format!("a re-entry: {error}")),
    }
}

/// Cancels an acquire after a random time.
async fn cancelled(context: &Context, Wanted { request, mode }: Wanted, rng: &mut Rng) {
    let requested = context.clock.now();
    let patience = millis(rng.u64(..60));
    match tokio::time::timeout(patience, request.acquire()).await {
        Ok(Ok(guard)) => keep(context, guard, mode, requested, rng).await,
        Ok(Err(error)) => context.failed(&error),
        Err(_) => {
            context.observer().tally.abandoned += 1;
            context.note("gives up");
        }
    }
}

/// Stops polling an acquire, possibly for longer than its ttl and its wait. Then resumes or drops
/// it.
async fn unpolled(context: &Context, Wanted { request, mode }: Wanted, rng: &mut Rng) {
    let requested = context.clock.now();
    let mut call = Box::pin(request.acquire());
    let acquired = match tokio::time::timeout(millis(rng.u64(..100)), &mut call).await {
        Ok(acquired) => acquired,
        Err(_) => {
            context.note("is not polled");
            let longest = *pick(rng, &[20, 300, 2_500]);
            tokio::time::sleep(millis(rng.u64(..longest))).await;
            if rng.u32(..4) == 0 {
                context.observer().tally.abandoned += 1;
                return context.note("gives up");
            }
            call.await
        }
    };
    match acquired {
        Ok(guard) => keep(context, guard, mode, requested, rng).await,
        Err(error) => context.failed(&error),
    }
}

async fn inspect(context: &Context, manager: &LockManager, rng: &mut Rng) {
    let key = super::name(rng.usize(..context.plan.keys));
    match manager.inspect(key).await {
        Ok(Some(holder)) if !holder.owner().starts_with('m') => {
            context.violation(&format!("an unknown holder: {}", holder.owner()));
        }
        Ok(_) => context.note("has inspected"),
        Err(error) if error.is_unavailable() => context.note("cannot inspect"),
        Err(error) => context.violation(&format!("an inspection: {error}")),
    }
}
