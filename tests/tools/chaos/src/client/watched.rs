//! Reports a hold to the parent: until when its lease was valid, and when its body ended.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use lock_runtime::{Lease, LockError, LostReason};
use lock_tests::platform;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

use super::calls::Call;
use super::report;
use crate::protocol::Line;

/// How often the lease's deadline is recorded. It cannot be read once the lease has expired.
const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// Reports the end of the body when it is dropped.
pub(super) struct Watched {
    id: u64,
    lease: Lease,
    seen: Arc<Seen>,
    watch: JoinHandle<()>,
}

/// What the watcher task has seen of the lease.
#[derive(Default)]
struct Seen {
    /// The last recorded deadline.
    deadline: AtomicU64,
    /// When the loss was signalled, or 0.
    lost: AtomicU64,
}

impl Seen {
    fn record_deadline(&self, lease: &Lease) {
        let now = platform::now();
        let remaining = u64::try_from(lease.remaining().as_nanos()).unwrap_or_default();
        if remaining > 0 {
            self.deadline.store(now + remaining, Ordering::SeqCst);
        }
    }
}

impl Watched {
    /// Reports the start of the body.
    pub(super) fn begin(id: u64, call: &Call, lease: Lease, watchers: &Handle) -> Watched {
        let granted = platform::now();
        report(&Line::Started {
            id,
            key: call.key,
            fence: lease.fence().get(),
            requested: call.requested,
            granted,
        });
        let seen = Arc::new(Seen::default());
        seen.deadline.store(granted, Ordering::SeqCst);
        seen.record_deadline(&lease);
        let watch = watchers.spawn(watch(lease.clone(), Arc::clone(&seen)));
        Watched { id, lease, seen, watch }
    }
}

async fn watch(lease: Lease, seen: Arc<Seen>) {
    loop {
        tokio::select! {
            biased;
            _ = lease.lost() => {
                seen.lost.store(platform::now(), Ordering::SeqCst);
                return;
            }
            () = tokio::time::sleep(POLL_INTERVAL) => seen.record_deadline(&lease),
        }
    }
}

impl Drop for Watched {
    fn drop(&mut self) {
        let now = platform::now();
        self.watch.abort();
        let id = self.id;
        report(&match self.lease.ensure_held() {
            Err(LockError::Lost { reason, .. }) => {
                // The body may notice the loss before the watcher does.
                let signalled = match self.seen.lost.load(Ordering::SeqCst) {
                    0 => now,
                    signalled => signalled.min(now),
                };
                let until = match reason {
                    LostReason::Expired => signalled.min(self.seen.deadline.load(Ordering::SeqCst)),
                    _ => signalled,
                };
                Line::Lost {
                    id,
                    until,
                    at: now,
                    cause: format!("{reason:?}"),
                }
            }
            Ok(()) | Err(_) => Line::Ended { id, at: now },
        });
    }
}
