//! [`Replica`]: performs the steps of a program, and runs its jobs.

use std::future::poll_fn;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::future::BoxFuture;
use lock_runtime::{LockManager, shield};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};
use tracing::{Instrument, info_span};

use super::network::Link;
use super::ties::Database;
use super::{OnDrop, lists, strain};
use crate::functions::{Arguments, Error, Lock, Reply};
use crate::history::{Call, ForcedRelease, History, Outcome, WorkerId};
use crate::program::{Action, NetworkFault, Node, Step};

const WORKER_GRACE: Duration = Duration::from_millis(700);

/// Stands for one process.
#[derive(Clone)]
pub(crate) struct Replica {
    pub(super) index: usize,
    pub(crate) own: LockManager,
    /// The next replica's manager, for a function that has two.
    pub(crate) other: LockManager,
    other_index: usize,
    /// `Some` in the value that a worker passes to its jobs.
    pub(super) worker: Option<WorkerId>,
    restart_worker: Arc<Notify>,
    pub(super) shared: Arc<Shared>,
}

/// What the replicas of a program have in common.
pub(super) struct Shared {
    pub(super) history: Arc<Mutex<History>>,
    pub(super) database: Option<Database>,
    /// `Some` if the program has a network fault.
    pub(super) link: Option<Link>,
    /// Held by the task that advances a paused clock.
    pub(super) clock: tokio::sync::Mutex<()>,
}

impl Replica {
    pub(super) fn new(index: usize, managers: &[LockManager], shared: Arc<Shared>) -> Self {
        let other_index = (index + 1) % managers.len();
        Self {
            index,
            own: managers[index].clone(),
            other: managers[other_index].clone(),
            other_index,
            worker: None,
            restart_worker: Arc::default(),
            shared,
        }
    }

    pub(super) fn history(&self) -> MutexGuard<'_, History> {
        self.shared.history.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) async fn perform(self, step: Step) {
        sleep(step.at).await;
        match step.action {
            Action::Call(node) => self.call(node, None).await,
            Action::List(jobs) => drop(lists::enqueue(&self, jobs).await),
            Action::Strain(kind) => strain::apply(kind, &self, self.link()).await,
            Action::ForceRelease(key) => self.force_release(key).await,
            Action::RestartWorker => self.restart_worker.notify_one(),
            Action::Shutdown { grace } => self.shut_down(grace).await,
            Action::Network(fault) => self.break_network(fault).await,
        }
    }

    fn link(&self) -> &Link {
        self.shared.link.as_ref().expect("this setup has no network faults")
    }

    async fn break_network(&self, fault: NetworkFault) {
        self.history().note(format!("{fault:?} begins"));
        self.link().fail(fault, &self.own).await;
        self.history().note(format!("{fault:?} ends"));
    }

    /// Returns true if the server of `lock` has been away for its manager `since` then.
    pub(super) fn was_away(&self, lock: &Lock, since: Instant) -> bool {
        let replica = if lock.manager() == "other" {
            self.other_index
        } else {
            self.index
        };
        let link = self.shared.link.as_ref();
        link.is_some_and(|link| link.was_away(replica, &lock.key, since.into_std()))
    }

    pub(super) async fn force_release(&self, key: char) {
        let index = self.history().forced.len();
        self.history().forced.push(ForcedRelease {
            key: key.to_string(),
            confirmed: None,
        });
        let released = self.own.force_release(key.to_string()).await;
        if released.is_ok() {
            self.history().forced[index].confirmed = Some(Instant::now());
        }
        self.history().note(format!("{key} is released by force: {released:?}"));
    }

    pub(super) async fn shut_down(&self, grace: Duration) {
        self.history().note(format!("replica {} shuts down", self.index));
        self.history().shut_down.insert(self.index);
        self.own.shutdown(grace).await;
    }

    /// Runs one worker after the other, until the shutdown.
    pub(super) async fn work(self, slots: usize) {
        let mut id = WorkerId {
            replica: self.index,
            restarts: 0,
        };
        while !self.history().shut_down.contains(&self.index) {
            let stop = async {
                self.restart_worker.notified().await;
                self.history().note(format!("{id:?} stops"));
                self.history().stopped.insert(id);
            };
            let state = Self {
                worker: Some(id),
                ..self.clone()
            };
            let worker = self.own.worker().state(state).concurrency(slots).grace(WORKER_GRACE);
            worker.run_until(stop).await.unwrap();
            id.restarts += 1;
        }
    }

    /// Makes a call as `node` says. The future is boxed, because bodies make calls too.
    pub(super) fn call(&self, node: Arc<Node>, parent: Option<usize>) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let id = self.record_call(&node, parent);
            let caller = Self {
                worker: None,
                ..self.clone()
            };
            // The span tells the rules which call an event of the library belongs to.
            let call = caller.invoke(id, Arc::clone(&node)).instrument(info_span!("call", id));
            let mut call: BoxFuture<'_, ()> = match node.shield {
                Some(limit) => Box::pin(shield(call).limit(limit)),
                None => Box::pin(call),
            };
            // Declared after the call, so that the history has this by the time the call is dropped.
            let _leaves = OnDrop(|| {
                self.history().note(format!("the caller of call {id} leaves"));
                self.history().calls[id].caller_left = Some(Instant::now());
            });
            let ended = timeout(node.timeout.unwrap_or(Duration::MAX), &mut call).await;
            self.history().calls[id].has_timed_out = ended.is_err();
        })
    }

    fn record_call(&self, node: &Arc<Node>, parent: Option<usize>) -> usize {
        let mut history = self.history();
        let id = history.calls.len();
        history.note(format!(
            "call {id} is {node}, on replica {} in body {parent:?}",
            self.index
        ));
        history.calls.push(Call {
            node: Arc::clone(node),
            locks: node.function.locks(node.keys),
            parent,
            began: Instant::now(),
            caller_left: None,
            has_timed_out: false,
            job_id: None,
            outcome: Outcome::NotReturned,
        });
        id
    }

    async fn invoke(self, id: usize, node: Arc<Node>) {
        self.history().live_calls += 1;
        let _ends = OnDrop(|| self.history().live_calls -= 1);
        let [a, b] = node.keys;
        let mut call = (node.function.call)(&self, Arguments { id, a, b });
        let result = if node.is_enqueued {
            let job_id = self.own.queue().enqueue(call).await;
            job_id.map(Reply::Queued).map_err(Error::from)
        } else {
            poll_fn(|context| {
                self.history().call_is_polled(id);
                call.as_mut().poll(context)
            })
            .await
        };
        let mut history = self.history();
        let shown = result.as_ref().map_err(Error::to_string);
        history.note(format!("call {id} returns {shown:?}"));
        history.call_returns(id, &result);
        if let Ok(Reply::Queued(job_id)) = result {
            history.calls[id].job_id = Some(job_id);
        }
    }
}
