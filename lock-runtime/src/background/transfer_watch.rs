//! [`TransferWatch`]: lets the requests behind a large transfer wait for as long as it goes on.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::background::clock::BootInstant;

/// The backend sees a transfer advance, and those who wait for their turn do not.
#[derive(Default)]
pub(crate) struct TransferWatch {
    /// In nanoseconds, and zero without a transfer.
    excused_until: AtomicU64,
}

impl TransferWatch {
    /// Records until when a large transfer explains that requests have no reply, if one does.
    #[cfg(any(feature = "redis", feature = "postgres"))]
    pub(crate) fn excuse_until(&self, end: Option<BootInstant>) {
        let nanos = end.map_or(0, BootInstant::as_nanos);
        self.excused_until.store(nanos, Ordering::Relaxed);
    }

    /// Returns when a request behind the transfer gives up, in place of `deadline`. Ask again at
    /// that time.
    #[cfg(feature = "once")]
    pub(crate) fn extend(&self, deadline: BootInstant) -> BootInstant {
        deadline.max(BootInstant::from_nanos(self.excused_until.load(Ordering::Relaxed)))
    }
}
