//! [`Transfers`]: limits the bytes of jobs and results that a manager has in flight.
//!
//! Without a limit, they would queue up in sockets and on the server until all of them time out,
//! and the renewals behind them too. So they queue here, and the time of each counts from its turn.
//! Lock requests and renewals take no turn.

mod window;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{MutexGuard, Notify};

use self::window::Window;
use crate::backend::transfer::{excused_bytes, is_large, transfer_time};
use crate::backend::{Away, BackendError, BackendResult, REPLY_GRACE};
use crate::background::clock::BootInstant;
use crate::background::latency::MIN_STALL_TIMEOUT;
use crate::background::runtime::BackgroundRuntime;
use crate::sync::Mutex;

/// Small transfers share a connection with lock requests, so their budget follows the link's speed.
/// Even at its minimum, it has room beside a transfer that is stuck.
const MIN_SMALL_BUDGET: usize = 64 * 1024;
const MAX_SMALL_BUDGET: usize = 256 * 1024;
/// A larger transfer takes the whole budget.
pub(crate) const LARGE_BUDGET: usize = 512 * 1024;

/// Each size has a budget of its own, so that a single job does not wait behind a hundred lists. So
/// have results, which a blocked queue must not keep from being stored, and so has each node of a
/// cluster, so that a dead one holds up no other.
#[derive(Default)]
pub(crate) struct Transfers {
    budgets: Mutex<BTreeMap<BudgetName, Arc<Budget>>>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct BudgetName {
    is_large: bool,
    content: Content,
}

/// A request that has, or asks for, jobs or a result.
pub(crate) struct Transfer {
    pub(crate) bytes: usize,
    pub(crate) content: Content,
    /// How long it may wait for a server that answers nothing.
    pub(crate) patience: Duration,
    /// When its caller began to wait.
    pub(crate) since: BootInstant,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
#[cfg_attr(not(feature = "queue"), allow(dead_code, reason = "there are no jobs"))]
pub(crate) enum Content {
    /// These share the budgets of stored jobs. Only one such transfer at a time competes for them,
    /// so that producers starve neither workers nor listings.
    NewJobs,
    StoredJobs,
    /// `node` is the cluster node that has it.
    Result {
        node: Option<Arc<str>>,
    },
}

/// The right to send a [`Transfer`]. Keep it until the reply, even if the caller has gone.
pub(crate) struct Turn {
    /// The time for the request and its retries.
    pub(crate) timeout: Duration,
    budget: Arc<Budget>,
    bytes: usize,
    began: BootInstant,
    runtime: Arc<BackgroundRuntime>,
}

struct Budget {
    /// The transfer that has this is the next to get room. The others wait in the order of arrival.
    line: tokio::sync::Mutex<()>,
    turn_ended: Notify,
    /// The transfer of new jobs that has this may join the line.
    next_producer: tokio::sync::Mutex<()>,
    progress: Mutex<Progress>,
}

struct Progress {
    window: Window,
    bytes_in_flight: usize,
    /// How many of them the transfers of other budgets wait for.
    excused_bytes: usize,
    answered_at: Option<BootInstant>,
    /// When a transfer has last ended without an answer, even if a later one has had one.
    failed_at: Option<BootInstant>,
    /// Why the last transfer has had no answer, unless a later one has.
    failure: Option<BackendError>,
}

impl Transfers {
    /// Waits for as long as the server answers other transfers. After an error, nothing may be
    /// sent.
    ///
    /// Poll this on the background thread: a caller that is not polled would keep its room from
    /// the others. Cancel safe.
    pub(crate) async fn turn(&self, transfer: Transfer, runtime: &Arc<BackgroundRuntime>) -> BackendResult<Turn> {
        let budget = self.budget_for(&transfer, runtime);
        let first_in_line = budget.line.try_lock().ok();
        let (_first_in_line, has_waited) = match first_in_line.filter(|_| budget.has_room(&transfer, runtime)) {
            Some(first_in_line) => (first_in_line, false),
            None => (Box::pin(budget.wait_for_room(&transfer, runtime)).await?, true),
        };
        let now = runtime.clock.now();
        let timeout = budget.deadline(&transfer, transfer.bytes, runtime).since(now);
        // A request without time for its reply would only leave its outcome unknown.
        if timeout < MIN_STALL_TIMEOUT {
            let progress = budget.progress.lock();
            if has_waited || progress.failure.is_some() {
                return Err(progress.not_sent());
            }
        }
        budget.count(transfer.bytes, runtime);
        Ok(Turn {
            timeout: timeout.max(REPLY_GRACE),
            budget: Arc::clone(&budget),
            bytes: transfer.bytes,
            began: now,
            runtime: Arc::clone(runtime),
        })
    }

    fn budget_for(&self, transfer: &Transfer, runtime: &BackgroundRuntime) -> Arc<Budget> {
        let content = match &transfer.content {
            Content::NewJobs | Content::StoredJobs => Content::StoredJobs,
            result @ Content::Result { .. } => result.clone(),
        };
        let name = BudgetName {
            is_large: is_large(transfer.bytes),
            content,
        };
        let window = if name.is_large {
            Window::new(LARGE_BUDGET, LARGE_BUDGET)
        } else {
            Window::new(MIN_SMALL_BUDGET, MAX_SMALL_BUDGET)
        };
        let new_budget = || {
            if let Content::Result { node: Some(_) } = transfer.content {
                runtime.transfer_watch.add_cluster_connection();
            }
            Arc::new(Budget::new(window))
        };
        Arc::clone(self.budgets.lock().entry(name).or_insert_with(new_budget))
    }
}

impl Budget {
    fn new(window: Window) -> Self {
        Self {
            line: tokio::sync::Mutex::default(),
            turn_ended: Notify::new(),
            next_producer: tokio::sync::Mutex::default(),
            progress: Mutex::new(Progress {
                window,
                bytes_in_flight: 0,
                excused_bytes: 0,
                answered_at: None,
                failed_at: None,
                failure: None,
            }),
        }
    }

    fn has_room(&self, transfer: &Transfer, runtime: &BackgroundRuntime) -> bool {
        let progress = self.progress.lock();
        progress.bytes_in_flight == 0
            || progress.bytes_in_flight + transfer.bytes <= progress.window.bytes(runtime.clock.now())
    }

    fn count(&self, bytes: usize, runtime: &BackgroundRuntime) {
        let mut progress = self.progress.lock();
        progress.bytes_in_flight += bytes;
        progress.excused_bytes += excused_bytes(bytes);
        runtime.transfer_watch.begin(excused_bytes(bytes));
    }

    async fn wait_for_room(
        &self,
        transfer: &Transfer,
        runtime: &BackgroundRuntime,
    ) -> BackendResult<MutexGuard<'_, ()>> {
        let room = async {
            let _next = match transfer.content {
                Content::NewJobs => Some(self.next_producer.lock().await),
                Content::StoredJobs | Content::Result { .. } => None,
            };
            let first_in_line = self.line.lock().await;
            // Only the end of a turn makes room: a window does not open without an answer.
            while !self.has_room(transfer, runtime) {
                self.turn_ended.notified().await;
            }
            first_in_line
        };
        let give_up_at = || runtime.transfer_watch.extend(self.deadline(transfer, 0, runtime));
        let room = runtime.postponable_timeout(give_up_at, room).await;
        room.map_err(|_| self.progress.lock().not_sent())
    }

    /// Returns when `transfer` gives up, if it needs `more_bytes` and those in flight. Its time
    /// counts from the last answer, so that all transfers give up together in an outage.
    fn deadline(&self, transfer: &Transfer, more_bytes: usize, runtime: &BackgroundRuntime) -> BootInstant {
        let progress = self.progress.lock();
        // The other budgets share the link, and on PostgreSQL the session. Half of their bytes
        // count, because the time for a byte has that margin.
        let elsewhere = runtime
            .transfer_watch
            .bytes_in_flight()
            .saturating_sub(progress.excused_bytes);
        let needed = transfer_time(progress.bytes_in_flight + more_bytes + elsewhere / 2) + REPLY_GRACE;
        // If only some transfers fail, as new jobs do on a full server, the answers to the others
        // must not give each of those a new time.
        let start = match progress.answered_at {
            Some(answered_at) if progress.failed_at <= Some(transfer.since) => answered_at.max(transfer.since),
            _ => transfer.since,
        };
        start.plus(transfer.patience.max(needed))
    }
}

impl Progress {
    fn not_sent(&self) -> BackendError {
        let reason = "not sent, because earlier requests with jobs or results have had no answer";
        match &self.failure {
            Some(last) => BackendError::transient(last.away, format!("{reason}; last error: {}", last.reason)),
            None => BackendError::transient(Away::Silent, format!("{reason}; check the server and the network")),
        }
    }
}

impl Turn {
    /// Passes the turn on. `reply` is the outcome of the request, after its retries.
    pub(crate) fn end<T>(self, reply: &BackendResult<T>) {
        let now = self.runtime.clock.now();
        let mut progress = self.budget.progress.lock();
        match reply {
            Err(failure) if !failure.kind.is_final() => {
                progress.failed_at = Some(now);
                progress.failure = Some(failure.without_source());
            }
            Ok(_) | Err(_) => {
                progress.answered_at = Some(now);
                progress.failure = None;
                progress.window.record_answer(self.bytes, self.began, now);
            }
        }
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        let mut progress = self.budget.progress.lock();
        progress.bytes_in_flight -= self.bytes;
        progress.excused_bytes -= excused_bytes(self.bytes);
        self.runtime.transfer_watch.end(excused_bytes(self.bytes));
        drop(progress);
        self.budget.turn_ended.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;
    use tokio::time::{Instant, sleep};

    use super::*;

    const BATCH: usize = LARGE_BUDGET;
    const MIB: usize = 1024 * 1024;

    /// Starts the transfers together. The server answers each after its milliseconds, or never.
    /// Returns when each has ended, and whether it was sent.
    async fn ends(all: &[(usize, Option<u64>)]) -> Vec<(u128, bool)> {
        ends_with(all, |_, _| {}).await
    }

    /// `change` gets each transfer with its index.
    async fn ends_with(all: &[(usize, Option<u64>)], change: fn(usize, &mut Transfer)) -> Vec<(u128, bool)> {
        let runtime = Arc::new(BackgroundRuntime::on_caller_runtime(tokio::runtime::Handle::current()));
        let transfers = Transfers::default();
        let began = Instant::now();
        let send = async |(index, &(bytes, takes)): (usize, &(usize, Option<u64>))| {
            let mut transfer = Transfer {
                bytes,
                content: Content::StoredJobs,
                patience: Duration::from_secs(4),
                since: runtime.clock.now(),
            };
            change(index, &mut transfer);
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
        join_all(all.iter().enumerate().map(send)).await
    }

    #[tokio::test(start_paused = true)]
    async fn time_of_transfer_counts_from_its_turn() {
        let expected = [(3_000, true), (6_000, true), (9_000, true)];
        assert_eq!(ends(&[(BATCH, Some(3_000)); 3]).await, expected);
    }

    #[tokio::test(start_paused = true)]
    async fn small_budget_grows_only_if_answers_are_quick() {
        let in_rounds = async |millis| {
            let ends = ends(&[(30_000, Some(millis)); 14]).await;
            Vec::from_iter(ends.chunk_by(|one, other| one == other).map(<[_]>::len))
        };
        assert_eq!(in_rounds(100).await, [2, 4, 7, 1]);
        assert_eq!(in_rounds(1_000).await, [2; 7]);
    }

    #[tokio::test(start_paused = true)]
    async fn transfer_outwaits_larger_one_and_small_one_passes_both() {
        let all = [(4 * MIB, Some(9_000)), (BATCH, Some(1_000)), (100, Some(100))];
        assert_eq!(ends(&all).await, [(9_000, true), (10_000, true), (100, true)]);
    }

    #[tokio::test(start_paused = true)]
    async fn only_one_waiting_list_is_ahead_of_worker() {
        let ends = ends_with(&[(BATCH, Some(1_000)); 5], |index, transfer| {
            if index < 4 {
                transfer.content = Content::NewJobs;
            }
        })
        .await;
        assert_eq!(ends, [1_000, 2_000, 4_000, 5_000, 3_000].map(|end| (end, true)));
    }

    #[tokio::test(start_paused = true)]
    async fn blocked_jobs_hold_up_no_result() {
        let second_is_result = |index: usize, transfer: &mut Transfer| {
            if index == 1 {
                transfer.content = Content::Result { node: None };
            }
        };
        let ends = ends_with(&[(BATCH, None), (BATCH, Some(100))], second_is_result).await;
        assert_eq!(ends, [(4_000, true), (100, true)]);
    }

    #[tokio::test(start_paused = true)]
    async fn dead_node_holds_up_no_other() {
        let on_own_node = |index: usize, transfer: &mut Transfer| {
            let node = Some(index.to_string().into());
            transfer.content = Content::Result { node };
        };
        let ends = ends_with(&[(BATCH, None), (BATCH, Some(100))], on_own_node).await;
        assert_eq!(ends, [(4_000, true), (100, true)]);
    }

    #[tokio::test(start_paused = true)]
    async fn answers_between_failures_give_no_new_time() {
        let all = [(BATCH, None), (BATCH, Some(100)), (BATCH, None), (BATCH, None)];
        let patience = |index: usize, transfer: &mut Transfer| {
            transfer.patience = Duration::from_secs([4, 30, 5, 5][index]);
        };
        let expected = [(4_000, true), (4_100, true), (5_000, true), (5_000, false)];
        assert_eq!(ends_with(&all, patience).await, expected);
    }

    #[tokio::test(start_paused = true)]
    async fn huge_transfer_does_not_hide_outage_from_small_one() {
        let ends = ends(&[(16 * MIB, None), (100, None)]).await;
        assert_eq!(ends[1], (4_000, true));
    }

    #[tokio::test(start_paused = true)]
    async fn transfers_give_up_together_and_only_the_first_is_in_doubt() {
        let expected = [(4_000, true), (4_000, false), (4_000, false)];
        assert_eq!(ends(&[(BATCH, None); 3]).await, expected);
    }
}
