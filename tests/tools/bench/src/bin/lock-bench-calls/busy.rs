//! Calls for one busy key, with a short body.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use lock_runtime::{LockError, distributed_lock};
use tokio::task::JoinSet;
use tokio::time::{Instant, interval, timeout};

use crate::protocol::{Hold, Measurement, Mode, Patience};

const PATIENCE: Duration = Duration::from_millis(300);

static HOLDS: Mutex<Vec<Hold>> = Mutex::new(Vec::new());
static TOKIO_MUTEX: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

pub(crate) fn take_holds() -> Vec<Hold> {
    std::mem::take(&mut HOLDS.lock().unwrap_or_else(PoisonError::into_inner))
}

async fn body(mode: Mode) -> Result<(), LockError> {
    let hold = Hold::run(mode).await;
    HOLDS.lock().unwrap_or_else(PoisonError::into_inner).push(hold);
    Ok(())
}

#[distributed_lock(key = "busy", ttl = "10s", on_conflict = "retry", wait = "1m")]
async fn exclusive() -> Result<(), LockError> {
    body(Mode::Exclusive).await
}

#[distributed_lock(key = "busy", ttl = "10s", on_conflict = "retry", wait = "300ms")]
async fn impatient() -> Result<(), LockError> {
    body(Mode::Exclusive).await
}

#[distributed_lock(key = "busy", ttl = "10s", shared, on_conflict = "retry")]
async fn shared() -> Result<(), LockError> {
    body(Mode::Shared).await
}

#[distributed_lock(key = "busy", ttl = "10s", permits = 2, on_conflict = "retry")]
async fn two_permits() -> Result<(), LockError> {
    body(Mode::TwoPermits).await
}

pub(crate) async fn call(mode: Mode) -> Result<(), LockError> {
    match mode {
        Mode::Exclusive => exclusive().await,
        Mode::Shared => shared().await,
        Mode::TwoPermits => two_permits().await,
    }
}

/// A call that gives up has not failed.
pub(crate) async fn call_with(patience: Patience) -> Result<(), LockError> {
    let with_mutex = async {
        let _guard = TOKIO_MUTEX.lock().await;
        body(Mode::Exclusive).await
    };
    let result = match patience {
        Patience::Unlimited => exclusive().await,
        Patience::Dropped => timeout(PATIENCE, exclusive()).await.unwrap_or(Ok(())),
        Patience::Wait => impatient().await,
        Patience::TokioMutex => timeout(PATIENCE, with_mutex).await.unwrap_or(Ok(())),
    };
    result.or_else(|error| if error.is_conflict() { Ok(()) } else { Err(error) })
}

/// Begins `rate` calls a second. Measures for `time`, once the first calls have given up.
pub(crate) async fn overload(patience: Patience, rate: u32, time: Duration) -> anyhow::Result<Measurement> {
    let (mut calls, mut ticks) = (JoinSet::new(), interval(Duration::from_secs(1) / rate));
    for period in [PATIENCE * 3, time] {
        take_holds();
        let end = Instant::now() + period;
        while ticks.tick().await < end {
            calls.spawn(call_with(patience));
        }
    }
    while let Some(result) = calls.try_join_next() {
        result??;
    }
    Ok(Measurement {
        completed: take_holds().len() as u64,
        elapsed: time,
        ..Measurement::default()
    })
}
