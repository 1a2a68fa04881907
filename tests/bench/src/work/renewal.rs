//! Holds many leases, and counts those whose renewal is late.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use anyhow::{Result, bail};
use lock_runtime::LockGuard;

use super::warnings::{Warnings, counted};
use super::{on_tasks, ready};
use crate::clients::{manager, name};
use crate::protocol::{Outcome, Task, Workload};

/// The number of tasks that acquire.
const ACQUIRE: u32 = 256;

pub(super) async fn hold(workload: &Workload) -> Result<Outcome> {
    let Task::Renewal { leases, ttl, seconds } = workload.task else {
        bail!("no workload for holding leases");
    };
    tracing::subscriber::set_global_default(Warnings)?;
    let manager = manager(&workload.servers, true).await?;
    let next = Arc::new(AtomicU32::new(0));
    let held: Vec<Vec<LockGuard>> = on_tasks(ACQUIRE, |_| {
        let (manager, next) = (manager.clone(), next.clone());
        async move {
            let mut held = Vec::new();
            loop {
                let key = next.fetch_add(1, Ordering::Relaxed);
                if key >= leases {
                    return Ok(held);
                }
                let request = manager.lock(name(key)).ttl(Duration::from_millis(ttl));
                held.push(request.acquire().await?);
            }
        }
    })
    .await?;
    let held: Vec<_> = held.into_iter().flatten().collect();

    // The leases were acquired in a burst, so their renewals also come in bursts.
    let started = ready().await?;
    let before = counted();
    tokio::time::sleep(Duration::from_secs(seconds)).await;
    let mut outcome = started.over(Vec::new());
    let lost = held.iter().filter(|guard| guard.lease().ensure_held().is_err()).count();
    outcome.late = counted() - before + lost as u64;
    // Skip the releases, because the server is flushed next.
    std::mem::forget(held);
    Ok(outcome)
}
