//! Deletes the Leases that this crate has created, once nobody holds them.
//!
//! Leases are deleted by a periodic sweep instead of on release, for two reasons. A crashed holder
//! never releases its Lease. And a Lease that is recreated too soon could get a smaller fencing
//! token, because tokens are derived from the API server's clock.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use futures_util::stream::{self, StreamExt};
use lock_runtime::store::StoreError;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use crate::api::{Api, Dated};

/// The shortest time between two sweeps.
const MIN_INTERVAL: Duration = Duration::from_secs(3);
const MAX_INTERVAL: Duration = Duration::from_secs(60);
const SWEEP_TIMEOUT: Duration = Duration::from_secs(120);
/// High enough to delete Leases as fast as one manager can create them.
const CONCURRENT_DELETES: usize = 64;
/// A failed sweep logs a warning only once this many Leases have been created. Leader election uses
/// a single Lease, so it causes no warnings even without the `delete` permission.
const TOLERATED_LEASES: u32 = 10;

/// Tells the cleanup task when a Lease is created or released.
#[derive(Default)]
pub(crate) struct Activity {
    /// The number of Leases created since the last sweep that succeeded.
    created: AtomicU32,
    changed: Notify,
}

impl Activity {
    pub(crate) fn record_creation(&self) {
        self.created.fetch_add(1, Ordering::Relaxed);
        self.changed.notify_one();
    }

    pub(crate) fn record_release(&self) {
        self.changed.notify_one();
    }

    fn has_created_many(&self) -> bool {
        self.created.load(Ordering::Relaxed) >= TOLERATED_LEASES
    }
}

/// Deletes unused Leases periodically. The first sweep runs at startup, so that even short-lived
/// processes clean up.
pub(crate) async fn run(api: Api, activity: Arc<Activity>) {
    loop {
        let swept = timeout(SWEEP_TIMEOUT, sweep(&api)).await;
        let interval = match swept.unwrap_or(Ok(MIN_INTERVAL)) {
            Ok(interval) => {
                activity.created.store(0, Ordering::Relaxed);
                interval
            }
            Err(error) if activity.has_created_many() => {
                tracing::warn!(%error, "failed to delete unused Kubernetes Leases; they will accumulate");
                sleep(MAX_INTERVAL).await;
                continue;
            }
            Err(error) if error.is_permanent() => {
                while !activity.has_created_many() {
                    activity.changed.notified().await;
                }
                MIN_INTERVAL
            }
            Err(_) => MAX_INTERVAL,
        };
        let _changed_or_due = timeout(interval.saturating_sub(MIN_INTERVAL), activity.changed.notified()).await;
        sleep(MIN_INTERVAL).await;
    }
}

/// Deletes unused Leases, and returns the delay until the next sweep. Fails if listing fails, or if
/// all deletions fail.
async fn sweep(api: &Api) -> Result<Duration, StoreError> {
    let (mut page_token, mut interval, mut failure) = (None, MAX_INTERVAL, None);
    let mut has_deleted = false;
    loop {
        let Dated { value: page, now } = api.list_own(page_token).await?;
        let mut unused = Vec::new();
        for lease in page.leases {
            match lease.deletable_at(now) {
                Some(time) if time <= now => unused.push(lease),
                Some(time) => interval = interval.min(Duration::from_secs(time - now)),
                None => {}
            }
        }
        let deletes = stream::iter(unused).map(|lease| async move { api.delete(&lease).await });
        let results: Vec<_> = deletes.buffer_unordered(CONCURRENT_DELETES).collect().await;
        // A policy may forbid deleting some Leases, so the sweep fails only if every delete fails.
        has_deleted |= results.iter().any(Result::is_ok);
        failure = failure.or(results.into_iter().find_map(Result::err));
        page_token = page.next;
        if page_token.is_none() {
            return failure.filter(|_| !has_deleted).map_or(Ok(interval), Err);
        }
    }
}
