//! What a request with jobs or a result may expect of a slow link.

use std::time::Duration;

/// A request or a reply of this size is a *large transfer*. It keeps off the connection for locks,
/// where it would delay all that follows it.
const LARGE_BYTES: usize = 32 * 1024;

/// The slowest link that the library is designed for has 4 Mbit/s, or 2 µs for a byte. A transfer
/// shares it with other requests, and on PostgreSQL its JSON is escaped once more.
const TIME_PER_BYTE: Duration = Duration::from_micros(5);

pub(crate) const fn is_large(bytes: usize) -> bool {
    bytes >= LARGE_BYTES
}

/// Returns how long a healthy link may take for this many bytes.
pub(crate) fn transfer_time(bytes: usize) -> Duration {
    TIME_PER_BYTE.saturating_mul(u32::try_from(bytes).unwrap_or(u32::MAX))
}
