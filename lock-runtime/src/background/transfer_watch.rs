//! [`TransferWatch`]: lets the requests behind a large transfer wait for as long as it goes on.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use crate::background::clock::BootInstant;

/// The backend sees a transfer advance, and those who wait for their turn do not. They know what
/// else is on the link, and the backend's connections do not.
#[derive(Default)]
pub(crate) struct TransferWatch {
    /// In nanoseconds, and zero without a transfer.
    excused_until: AtomicU64,
    /// The bytes of the transfers that have had their turn, and of those that have ended. They wrap
    /// around.
    begun_bytes: AtomicUsize,
    ended_bytes: AtomicUsize,
}

/// A moment in the traffic of transfers.
#[derive(Clone, Copy)]
pub(crate) struct Mark {
    ended_bytes: usize,
}

impl TransferWatch {
    #[cfg(feature = "once")]
    pub(crate) fn begin(&self, bytes: usize) {
        self.begun_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    #[cfg(feature = "once")]
    pub(crate) fn end(&self, bytes: usize) {
        // Whoever sees the end of a transfer must also see its beginning.
        self.ended_bytes.fetch_add(bytes, Ordering::Release);
    }

    pub(crate) fn mark(&self) -> Mark {
        let ended_bytes = self.ended_bytes.load(Ordering::Acquire);
        Mark { ended_bytes }
    }

    /// Returns the bytes of the transfers that were in flight at `mark`, or have begun since.
    pub(crate) fn bytes_since(&self, mark: Mark) -> usize {
        self.begun_bytes.load(Ordering::Relaxed).wrapping_sub(mark.ended_bytes)
    }

    pub(crate) fn bytes_in_flight(&self) -> usize {
        self.bytes_since(self.mark())
    }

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
