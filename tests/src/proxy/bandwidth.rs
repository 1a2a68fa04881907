//! Limits the rate of one direction of a proxy.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::Instant;

/// Connections take turns with this many bytes.
const PACKET_BYTES: usize = 4_096;
/// A timer that is this late is made up for, so that a busy machine does not lower the rate.
const BURST: Duration = Duration::from_millis(50);

#[derive(Debug, Default)]
pub(super) struct Bandwidth(Mutex<Option<Arc<Mutex<Limit>>>>);

#[derive(Debug)]
struct Limit {
    bits_per_second: u32,
    busy_until: Instant,
}

impl Bandwidth {
    pub(super) fn share<'a>(all: impl Iterator<Item = &'a Self>, bits_per_second: u32) {
        let limit = Arc::new(Mutex::new(Limit {
            bits_per_second,
            busy_until: Instant::now(),
        }));
        for bandwidth in all {
            *bandwidth.0.lock().unwrap() = Some(Arc::clone(&limit));
        }
    }

    /// Waits until the start of `bytes` has passed the link, and returns its length.
    pub(super) async fn pass(&self, bytes: &[u8]) -> usize {
        let length = bytes.len().min(PACKET_BYTES);
        let now = Instant::now();
        let passed = {
            let Some(limit) = self.0.lock().unwrap().clone() else {
                return bytes.len();
            };
            let mut limit = limit.lock().unwrap();
            let takes = Duration::from_secs(8 * length as u64) / limit.bits_per_second;
            limit.busy_until = limit.busy_until.max(now - BURST) + takes;
            limit.busy_until
        };
        if passed > now {
            tokio::time::sleep_until(passed).await;
        }
        length
    }
}
