//! [`Transfers`]: limits the bytes of jobs and results that a manager has in flight.
//!
//! Without a limit, they would queue up in sockets and on the server until all of them time out,
//! and the renewals behind them too. So they queue here, and the time of each counts from its turn.
//! Lock requests and renewals take no turn.

use std::pin::pin;
use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit};

use crate::backend::transfer::{is_large, transfer_time};
use crate::backend::{Away, BackendError, BackendResult, REPLY_GRACE, runtime_ended};
use crate::background::clock::{BootInstant, Clock};
use crate::background::latency::MIN_STALL_TIMEOUT;
use crate::background::runtime::BackgroundRuntime;
use crate::sync::Mutex;

/// Small transfers share a connection with lock requests, and delay them by up to half a second on
/// the slowest link.
const SMALL_BUDGET: u32 = 256 * 1024;
/// A larger transfer takes the whole budget.
pub(crate) const LARGE_BUDGET: u32 = 512 * 1024;

/// Each size has a budget of its own, so that a single job does not wait behind a hundred lists.
pub(crate) struct Transfers {
    small: Budget,
    large: Budget,
}

/// A request that has, or asks for, jobs or a result.
#[derive(Clone, Copy)]
pub(crate) struct Transfer {
    pub(crate) bytes: usize,
    /// How long it may wait for a server that answers nothing.
    pub(crate) patience: Duration,
    /// When its caller began to wait.
    pub(crate) since: BootInstant,
}

/// The right to send a [`Transfer`]. Keep it until the reply, even if the caller has gone.
pub(crate) struct Turn<'a> {
    /// The time for the request and its retries.
    pub(crate) timeout: Duration,
    budget: &'a Budget,
    bytes: usize,
    clock: Clock,
    _room: SemaphorePermit<'a>,
}

struct Budget {
    bytes: u32,
    /// Has a permit for each byte, and serves in the order of arrival.
    room: Semaphore,
    progress: Mutex<Progress>,
}

#[derive(Default)]
struct Progress {
    bytes_in_flight: usize,
    answered_at: Option<BootInstant>,
    /// Why the last transfer has had no answer, unless a later one has.
    failure: Option<BackendError>,
}

impl Default for Transfers {
    fn default() -> Self {
        Self {
            small: Budget::new(SMALL_BUDGET),
            large: Budget::new(LARGE_BUDGET),
        }
    }
}

impl Transfers {
    /// Waits for as long as the server answers other transfers. After an error, nothing may be
    /// sent.
    ///
    /// Poll this on the background thread: a caller that is not polled would keep its room from
    /// the others. Cancel safe.
    pub(crate) async fn turn(&self, transfer: Transfer, runtime: &BackgroundRuntime) -> BackendResult<Turn<'_>> {
        let (budget, other) = if is_large(transfer.bytes) {
            (&self.large, &self.small)
        } else {
            (&self.small, &self.large)
        };
        let permits = u32::try_from(transfer.bytes).unwrap_or(u32::MAX).min(budget.bytes);
        let (room, has_waited) = match budget.room.try_acquire_many(permits) {
            Ok(room) => (room, false),
            Err(_) => (
                Box::pin(budget.wait_for(permits, transfer, other, runtime)).await?,
                true,
            ),
        };
        let more_bytes = transfer.bytes + other.bytes_ahead();
        let mut progress = budget.progress.lock();
        let timeout = progress.deadline(transfer, more_bytes).since(runtime.clock.now());
        // A request without time for its reply would only leave its outcome unknown.
        if timeout < MIN_STALL_TIMEOUT && (has_waited || progress.failure.is_some()) {
            return Err(progress.not_sent());
        }
        progress.bytes_in_flight += transfer.bytes;
        Ok(Turn {
            timeout: timeout.max(REPLY_GRACE),
            budget,
            bytes: transfer.bytes,
            clock: runtime.clock,
            _room: room,
        })
    }
}

impl Budget {
    fn new(bytes: u32) -> Self {
        Self {
            bytes,
            room: Semaphore::new(bytes as usize),
            progress: Mutex::default(),
        }
    }

    /// Returns the bytes that a transfer of the other size may have to wait for. On PostgreSQL, the
    /// two share a session. Half of them count, because the time for a byte has that margin.
    fn bytes_ahead(&self) -> usize {
        self.progress.lock().bytes_in_flight / 2
    }

    async fn wait_for(
        &self,
        permits: u32,
        transfer: Transfer,
        other: &Self,
        runtime: &BackgroundRuntime,
    ) -> BackendResult<SemaphorePermit<'_>> {
        let mut room = pin!(self.room.acquire_many(permits));
        let give_up_at = || {
            let more_bytes = other.bytes_ahead();
            self.progress.lock().deadline(transfer, more_bytes)
        };
        loop {
            let deadline = give_up_at();
            if let Ok(room) = runtime.timeout_at(deadline, room.as_mut()).await {
                return room.map_err(|_| runtime_ended());
            }
            if runtime.is_stopped() || give_up_at() <= deadline {
                return Err(self.progress.lock().not_sent());
            }
        }
    }
}

impl Progress {
    /// Returns when `transfer` gives up, if it needs `more_bytes` and those in flight. Its time
    /// counts from the last answer, so that all transfers give up together in an outage.
    fn deadline(&self, transfer: Transfer, more_bytes: usize) -> BootInstant {
        let start = self.answered_at.unwrap_or(transfer.since).max(transfer.since);
        let needed = transfer_time(self.bytes_in_flight + more_bytes) + REPLY_GRACE;
        start.plus(transfer.patience.max(needed))
    }

    fn not_sent(&self) -> BackendError {
        let reason = "not sent, because earlier requests with jobs or results have had no answer";
        match &self.failure {
            Some(last) => BackendError::transient(last.away, format!("{reason}; last error: {}", last.reason)),
            None => BackendError::transient(Away::Silent, format!("{reason}; check the server and the network")),
        }
    }
}

impl Turn<'_> {
    /// Passes the turn on. `reply` is the outcome of the request, after its retries.
    pub(crate) fn end<T>(self, reply: &BackendResult<T>) {
        let mut progress = self.budget.progress.lock();
        match reply {
            Err(failure) if !failure.kind.is_final() => progress.failure = Some(failure.without_source()),
            Ok(_) | Err(_) => {
                progress.answered_at = Some(self.clock.now());
                progress.failure = None;
            }
        }
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        self.budget.progress.lock().bytes_in_flight -= self.bytes;
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;
    use tokio::time::{Instant, sleep};

    use super::*;

    const BATCH: usize = LARGE_BUDGET as usize;
    const MIB: usize = 1024 * 1024;

    /// Starts the transfers together. The server answers each after its milliseconds, or never.
    /// Returns when each has ended, and whether it was sent.
    async fn ends(all: &[(usize, Option<u64>)]) -> Vec<(u128, bool)> {
        let runtime = BackgroundRuntime::on_caller_runtime(tokio::runtime::Handle::current());
        let transfers = Transfers::default();
        let began = Instant::now();
        let send = async |&(bytes, takes): &(usize, Option<u64>)| {
            let transfer = Transfer {
                bytes,
                patience: Duration::from_secs(4),
                since: runtime.clock.now(),
            };
            let turn = transfers.turn(transfer, &runtime).await;
            let is_sent = turn.is_ok();
            if let Ok(turn) = turn {
                let takes = takes.map(Duration::from_millis);
                assert!(takes <= Some(turn.timeout), "{takes:?} is more than {:?}", turn.timeout);
                sleep(takes.unwrap_or(turn.timeout)).await;
                turn.end(&takes.ok_or_else(|| BackendError::unknown(Away::Silent, "no reply")));
            }
            (began.elapsed().as_millis() / 100 * 100, is_sent)
        };
        join_all(all.iter().map(send)).await
    }

    #[tokio::test(start_paused = true)]
    async fn time_of_transfer_counts_from_its_turn() {
        let expected = [(3_000, true), (6_000, true), (9_000, true)];
        assert_eq!(ends(&[(BATCH, Some(3_000)); 3]).await, expected);
    }

    #[tokio::test(start_paused = true)]
    async fn transfer_outwaits_larger_one_and_small_one_passes_both() {
        let all = [(4 * MIB, Some(9_000)), (BATCH, Some(1_000)), (100, Some(100))];
        assert_eq!(ends(&all).await, [(9_000, true), (10_000, true), (100, true)]);
    }

    #[tokio::test(start_paused = true)]
    async fn transfers_give_up_together_and_only_the_first_is_in_doubt() {
        let expected = [(4_000, true), (4_000, false), (4_000, false)];
        assert_eq!(ends(&[(BATCH, None); 3]).await, expected);
    }
}
