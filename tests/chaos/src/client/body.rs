//! What is done under a lock: a counter is read, and written some time later.

use std::sync::atomic::Ordering;
use std::thread;
use std::time::Duration;

use anyhow::Result;
use fastrand::Rng;
use lock_runtime::Lease;
use lock_tests::resource;

use super::calls::Call;
use super::watched::Watched;
use super::{Context, HOT, name, say};
use crate::protocol::Line;

/// How a body goes about it.
pub(super) struct Pace {
    rounds: u32,
    /// Between the read and the write.
    thinking: Duration,
    /// Without an await point, so that a process that was paused in it proceeds to write before
    /// anybody can tell it that its lease is over: only the fencing token stops it.
    blocking: bool,
}

impl Pace {
    /// Changes no counter, because others hold the lock, too.
    pub(super) fn idle(random: &mut Rng) -> Pace {
        Pace {
            rounds: 0,
            thinking: Duration::from_millis(random.u64(1..60)),
            blocking: false,
        }
    }

    /// Mostly short; sometimes longer than the ttl, so that the lease must be renewed. Seldom that,
    /// where many wait.
    pub(super) fn drawn(key: u64, random: &mut Rng) -> Pace {
        let short = Duration::from_millis(random.u64(1..8));
        match random.u8(..if key < HOT { 120 } else { 40 }) {
            0 => Pace {
                rounds: random.u32(10..30),
                thinking: Duration::from_millis(100),
                blocking: false,
            },
            1 => Pace {
                rounds: 1,
                thinking: Duration::from_millis(random.u64(500..4000)),
                blocking: false,
            },
            2..=15 | 50..90 => Pace {
                rounds: 1,
                thinking: short,
                blocking: true,
            },
            // Long enough for somebody else to come between, where the servers have forgotten the
            // lock.
            40..50 => Pace {
                rounds: 1,
                thinking: Duration::from_millis(random.u64(20..400)),
                blocking: false,
            },
            _ => Pace {
                rounds: 1,
                thinking: short,
                blocking: false,
            },
        }
    }
}

/// The body of a call, under this lease. Stopped by being dropped.
pub(super) async fn hold(context: &Context, call: &Call, lease: Lease) {
    call.started.store(true, Ordering::SeqCst);
    let id = context.next.fetch_add(1, Ordering::Relaxed);
    let fence = if context.without_fences { 0 } else { lease.fence().get() };
    let _watched = Watched::begin(id, call, lease, &context.watchers);
    if call.pace.rounds == 0 {
        tokio::time::sleep(call.pace.thinking).await;
    }
    for _ in 0..call.pace.rounds {
        match step(context, call, id, fence).await {
            Ok(Some(())) => {}
            Ok(None) => return,
            Err(error) => {
                say(&Line::Wrong(format!("{error:#}")));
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
    if call.pace.blocking {
        thread::sleep(call.pace.thinking);
    } else {
        tokio::time::sleep(call.pace.thinking).await;
    }
    let written: Option<u64> = resource::write(&key, fence, value + 1)
        .query_async(&mut connection)
        .await?;
    Ok(written.map(drop))
}
