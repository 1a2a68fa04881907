//! Overloads one lock with calls that give up, and checks that it still serves some of them.

use std::time::Duration;

use lock_runtime::LockManager;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::Context;
use super::holding::Held;
use crate::observer::Mode;

const BODY: Duration = Duration::from_millis(40);
/// The time between two calls of a process.
const GAP: Duration = Duration::from_millis(30);
/// Fifteen of the longest round trips.
const PATIENCE: Duration = Duration::from_millis(750);
/// The leases and positions of dead processes end within this time after the last fault.
const RECOVERY: Duration = Duration::from_secs(2);
const WINDOW: Duration = Duration::from_secs(2);

/// Runs `work`, which must end with a working manager. If the plan has an overload, that lasts until
/// its progress has been checked after the faults.
pub(super) async fn during(context: &Context, manager: &LockManager, work: impl Future<Output = ()>) {
    if !context.plan.overload {
        return work.await;
    }
    let mut calls = JoinSet::new();
    let arrive = async {
        for is_dropped in [true, false].into_iter().cycle() {
            calls.spawn(call(context.clone(), manager.clone(), is_dropped));
            sleep(GAP).await;
        }
    };
    let check = async {
        work.await;
        check_progress(context).await;
    };
    tokio::select! {
        biased;
        () = check => {}
        () = arrive => {}
    }
    calls.shutdown().await;
}

async fn call(context: Context, manager: LockManager, is_dropped: bool) {
    let requested = context.clock.now();
    let (wait, limit) = if is_dropped {
        (PATIENCE * 9, PATIENCE)
    } else {
        (PATIENCE, PATIENCE * 9)
    };
    let call = async {
        let guard = manager
            .lock("busy")
            .ttl(context.plan.longest())
            .wait(wait)
            .acquire()
            .await?;
        let _held = Held::new(&context, guard.lease(), Mode::Exclusive, requested);
        sleep(BODY).await;
        context.observer().tally.served += 1;
        Ok(())
    };
    match timeout(limit, call).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => context.failed(&error),
        Err(_) => context.observer().tally.abandoned += 1,
    }
}

async fn check_progress(context: &Context) {
    let last_fault = context.plan.faults.iter().map(|fault| fault.until).max();
    sleep((last_fault.unwrap_or_default() + RECOVERY).saturating_sub(context.clock.now())).await;
    let before = context.observer().tally.served;
    sleep(WINDOW).await;
    let served = context.observer().tally.served - before;
    // For patient callers, the lock is idle for at most one round trip after each body.
    let patient = WINDOW.as_millis() / (BODY + context.plan.latency * 2).as_millis();
    if u128::from(served) * 3 < patient {
        context.violation(&format!(
            "an overloaded lock has completed {served} bodies in {WINDOW:?}"
        ));
    }
}
