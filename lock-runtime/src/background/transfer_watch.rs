//! [`TransferWatch`]: what those who wait for a transfer know of it, and of the others on its link.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use crate::background::clock::BootInstant;

/// Both connections to each of seven cluster nodes. More would hide a dead connection for too long
/// behind the traffic of a fast link.
#[cfg(feature = "redis")]
const MAX_CLUSTER_CONNECTIONS: usize = 14;

/// The backend sees a transfer advance, and those who wait for their turn do not. The budgets know
/// what else is on the link, and the backend's connections do not.
#[derive(Default)]
pub(crate) struct TransferWatch {
    /// In nanoseconds, and zero without a transfer.
    excused_until: AtomicU64,
    /// The bytes of the transfers that have had their turn, and of those that have ended. They wrap
    /// around.
    begun_bytes: AtomicUsize,
    ended_bytes: AtomicUsize,
    /// How many connections to cluster nodes have carried results. Zero without a cluster.
    cluster_connections: AtomicUsize,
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

    #[cfg(feature = "once")]
    pub(crate) fn add_cluster_connection(&self) {
        self.cluster_connections.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn mark(&self) -> Mark {
        let ended_bytes = self.ended_bytes.load(Ordering::Acquire);
        Mark { ended_bytes }
    }

    /// Returns the bytes of the transfers that were in flight at `mark`, or have begun since.
    fn bytes_since(&self, mark: Mark) -> usize {
        self.begun_bytes.load(Ordering::Relaxed).wrapping_sub(mark.ended_bytes)
    }

    pub(crate) fn bytes_in_flight(&self) -> usize {
        self.bytes_since(self.mark())
    }

    /// Returns for how many bytes an upload needs time, with what may have held it up since `mark`.
    ///
    /// Connections share a link fairly, so each other one takes at most as much as the upload. Half
    /// of that counts, because the time for a byte has that margin, which suffices for one server.
    #[cfg(feature = "redis")]
    pub(crate) fn with_traffic(&self, upload: usize, mark: Mark) -> usize {
        let connections = self.cluster_connections.load(Ordering::Relaxed);
        let most = upload.saturating_mul(connections.min(MAX_CLUSTER_CONNECTIONS));
        upload + self.bytes_since(mark).saturating_sub(upload).min(most) / 2
    }

    /// Records until when a large transfer explains that requests have no reply, if one does.
    #[cfg(feature = "postgres")]
    pub(crate) fn excuse_until(&self, end: Option<BootInstant>) {
        let nanos = end.map_or(0, BootInstant::as_nanos);
        self.excused_until.store(nanos, Ordering::Relaxed);
    }

    /// Records the same for one of several connections, which must not shorten the time of another.
    #[cfg(feature = "redis")]
    pub(crate) fn excuse_at_least_until(&self, end: BootInstant) {
        self.excused_until.fetch_max(end.as_nanos(), Ordering::Relaxed);
    }

    /// Returns when a request behind the transfer gives up, in place of `deadline`. Ask again at
    /// that time.
    #[cfg(feature = "once")]
    pub(crate) fn extend(&self, deadline: BootInstant) -> BootInstant {
        deadline.max(BootInstant::from_nanos(self.excused_until.load(Ordering::Relaxed)))
    }
}
