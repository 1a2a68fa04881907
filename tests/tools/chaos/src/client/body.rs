//! The body of each call: it reads a counter, and writes it some time later.

use std::sync::atomic::Ordering;
use std::thread;
use std::time::Duration;

use anyhow::Result;
use fastrand::Rng;
use lock_runtime::Lease;
use lock_tests::resource;

use super::calls::Call;
use super::watched::Watched;
use super::{Context, HOT, name, report};
use crate::protocol::Line;

/// The timing of a body.
pub(super) struct Timing {
    rounds: u32,
    /// The pause between the read and the write.
    pause: Duration,
    /// If true, the pause blocks the thread. A process that is stopped during the pause then writes
    /// before it can learn that its lease has expired, so only the fencing token protects the
    /// counter.
    blocking: bool,
}

impl Timing {
    /// A body that changes no counter, for a lock with several holders.
    pub(super) fn idle(random: &mut Rng) -> Timing {
        Timing {
            rounds: 0,
            pause: Duration::from_millis(random.u64(1..60)),
            blocking: false,
        }
    }

    /// Picks a random timing. Most bodies are short, and some outlast the ttl and need renewals.
    pub(super) fn drawn(key: u64, random: &mut Rng) -> Timing {
        let short = Duration::from_millis(random.u64(1..8));
        match random.u8(..if key < HOT { 120 } else { 40 }) {
            0 => Timing {
                rounds: random.u32(10..30),
                pause: Duration::from_millis(100),
                blocking: false,
            },
            1 => Timing {
                rounds: 1,
                pause: Duration::from_millis(random.u64(500..4000)),
                blocking: false,
            },
            2..=15 | 50..90 => Timing {
                rounds: 1,
                pause: short,
                blocking: true,
            },
            // Long enough for another holder to overlap, if the servers have lost the lock.
            40..50 => Timing {
                rounds: 1,
                pause: Duration::from_millis(random.u64(20..400)),
                blocking: false,
            },
            _ => Timing {
                rounds: 1,
                pause: short,
                blocking: false,
            },
        }
    }
}

/// Runs the body under this lease.
pub(super) async fn hold(context: &Context, call: &Call, lease: Lease) {
    call.started.store(true, Ordering::SeqCst);
    let id = context.next.fetch_add(1, Ordering::Relaxed);
    let fence = if context.without_fences { 0 } else { lease.fence().get() };
    let _watched = Watched::begin(id, call, lease, &context.watchers);
    if call.timing.rounds == 0 {
        tokio::time::sleep(call.timing.pause).await;
    }
    for _ in 0..call.timing.rounds {
        match step(context, call, id, fence).await {
            Ok(Some(())) => {}
            Ok(None) => return,
            Err(error) => {
                report(&Line::Error(format!("{error:#}")));
                return;
            }
        }
    }
}

/// Returns `None` if the counter has rejected the fencing token.
async fn step(context: &Context, call: &Call, id: u64, fence: u64) -> Result<Option<()>> {
    let key = name(call.key);
    let mut connection = context.resource.clone();
    let read: Option<u64> = resource::read(&key, fence, id).query_async(&mut connection).await?;
    let Some(value) = read else {
        return Ok(None);
    };
    if call.timing.blocking {
        thread::sleep(call.timing.pause);
    } else {
        tokio::time::sleep(call.timing.pause).await;
    }
    let written: Option<u64> = resource::write(&key, fence, value + 1)
        .query_async(&mut connection)
        .await?;
    Ok(written.map(drop))
}
