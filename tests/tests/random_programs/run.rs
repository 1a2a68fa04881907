//! Executes a program. All of its tasks share one thread, so the history has the true order.

use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use lock_runtime::{LockError, LockManager, shield};
use lock_tests::common::{current_lease, ms};
use lock_tests::{Stopwatch, TIMEOUT, spawn};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use crate::functions::{Arguments, Error, Reply};
use crate::history::{Body, BodyState, Call, Compensation, History, Outcome, WorkerId};
use crate::program::{Action, Node, Program, Step};
use crate::rules::CHECK_INTERVAL;

/// Longer than a deadlock may last.
const DEFAULT_WAIT: Duration = Duration::from_secs(8);
const WORKER_GRACE: Duration = Duration::from_millis(700);
/// Shorter than the default ttl, which would hide a lock that nobody releases.
const RELEASE_LIMIT: Duration = Duration::from_secs(10);
const PROGRAM_LIMIT: Duration = Duration::from_secs(400);

/// Programs connect one after the other. On a busy machine, simultaneous logins would all time out,
/// and so would their retries.
static CONNECTING: Mutex<()> = Mutex::new(());

pub(crate) enum Setup {
    /// With a paused clock.
    InMemory,
    Server(String),
}

/// Stands for one process.
#[derive(Clone)]
pub(crate) struct Replica {
    index: usize,
    pub(crate) own: LockManager,
    /// The next replica's manager, for a function that has two.
    pub(crate) other: LockManager,
    /// `Some` in the value that a worker passes to its jobs.
    worker: Option<WorkerId>,
    restart_worker: Arc<Notify>,
    history: Arc<Mutex<History>>,
}

pub(crate) fn run(program: &Program, setup: &Setup) -> History {
    let (url, has_real_clock) = match setup {
        Setup::InMemory => (format!("memory://program-{}", program.seed), false),
        Setup::Server(url) => (url.clone(), true),
    };
    let history = History {
        has_real_clock,
        ..History::default()
    };
    let _subscriber = tracing::subscriber::set_default(history.traces.clone());
    let history = Arc::new(Mutex::new(history));
    // The library's jitter.
    fastrand::seed(program.seed);
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_time().start_paused(!has_real_clock).build().unwrap();
    let ended = catch_unwind(AssertUnwindSafe(|| {
        let turn = has_real_clock.then(|| CONNECTING.lock());
        let replicas = runtime.block_on(connect(program, &url, &history));
        drop(turn);
        runtime.block_on(async move { timeout(PROGRAM_LIMIT, execute(program, &replicas)).await })
    }));
    drop(runtime);
    let mut history = std::mem::take(&mut *history.lock().unwrap_or_else(PoisonError::into_inner));
    history.check(matches!(ended, Ok(Ok(()))), "nothing panics or hangs");
    history
}

async fn connect(program: &Program, url: &str, history: &Arc<Mutex<History>>) -> Vec<Replica> {
    let builder = LockManager::builder().url(url).default_wait(DEFAULT_WAIT);
    let builder = builder.namespace(format!("program-{}:", program.seed));
    let mut managers = Vec::new();
    for index in 0..program.replicas.len() {
        let connect = async || builder.clone().owner(format!("replica-{index}")).connect().await;
        managers.push(when_available(connect).await);
    }
    let replica = |index: usize| Replica {
        index,
        own: managers[index].clone(),
        other: managers[(index + 1) % managers.len()].clone(),
        worker: None,
        restart_worker: Arc::default(),
        history: Arc::clone(history),
    };
    (0..managers.len()).map(replica).collect()
}

/// Repeats a request that a busy machine has made time out.
async fn when_available<T>(request: impl AsyncFn() -> Result<T, LockError>) -> T {
    let stopwatch = Stopwatch::start();
    loop {
        match request().await {
            Err(error) if error.is_unavailable() && stopwatch.elapsed() < TIMEOUT => sleep(CHECK_INTERVAL).await,
            reply => return reply.unwrap(),
        }
    }
}

async fn execute(program: &Program, replicas: &[Replica]) {
    let first = &replicas[0];
    first.history().note("the program starts".to_owned());
    let workers = replicas.iter().zip(&program.replicas);
    let workers: Vec<_> = workers
        .map(|(replica, slots)| spawn(replica.clone().work(*slots)))
        .collect();
    let steps = program.steps.iter();
    let steps: Vec<_> = steps
        .map(|step| spawn(replicas[step.replica].clone().perform(step.clone())))
        .collect();

    while !(steps.iter().all(|step| step.is_finished()) && first.is_idle().await) {
        first.history().check_cycles();
        if !first.history().cycles.is_empty() {
            // One round trip of the slowest replica.
            join_all(replicas.iter().map(|replica| replica.own.inspect("any"))).await;
        }
        sleep(CHECK_INTERVAL).await;
    }
    let tickets: Vec<_> = first.history().calls.iter().map(|call| call.ticket).collect();
    for (call, ticket) in tickets.into_iter().enumerate() {
        let Some(ticket) = ticket else { continue };
        let outcome = when_available(async || first.own.queue().wait(ticket).await).await;
        first.history().note(format!("the job of call {call} is {outcome:?}"));
        first.history().job_ends(call, &outcome);
    }
    let is_free = first.until_free().await;
    first.history().check(is_free, "no lock is left in the end");
    first.history().program_ends();

    join_all(replicas.iter().map(|replica| replica.shut_down(Duration::ZERO))).await;
    for task in steps.into_iter().chain(workers) {
        task.await.unwrap();
    }
}

impl Replica {
    fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn perform(self, step: Step) {
        sleep(step.at).await;
        match step.action {
            Action::Call(node) => self.call(node, None).await,
            Action::ForceRelease(key) => {
                let index = self.history().forced.len();
                self.history().forced.push((key.to_string(), None));
                // A request without a reply may arrive at any later time.
                let released = self.own.force_release(key.to_string()).await;
                self.history().forced[index].1 = released.is_ok().then(Instant::now);
                self.history().note(format!("{key} is released by force: {released:?}"));
            }
            Action::RestartWorker => self.restart_worker.notify_one(),
            Action::Shutdown { grace } => self.shut_down(grace).await,
        }
    }

    async fn shut_down(&self, grace: Duration) {
        self.history().note(format!("replica {} shuts down", self.index));
        self.history().shut_down.insert(self.index);
        self.own.shutdown(grace).await;
    }

    /// Runs one worker after the other, until the shutdown.
    async fn work(self, slots: usize) {
        let mut id = (self.index, 0);
        while !self.history().shut_down.contains(&self.index) {
            let stop = async {
                self.restart_worker.notified().await;
                self.history().note(format!("worker {id:?} stops"));
                self.history().stopped.insert(id);
            };
            let state = Self {
                worker: Some(id),
                ..self.clone()
            };
            let worker = self.own.worker().state(state).concurrency(slots).grace(WORKER_GRACE);
            worker.run_until(stop).await.unwrap();
            id.1 += 1;
        }
    }

    /// Makes a call as `node` says. The future is boxed, because bodies make calls too.
    fn call(&self, node: Arc<Node>, parent: Option<usize>) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let id = self.record_call(&node, parent);
            let call = Self {
                worker: None,
                ..self.clone()
            }
            .invoke(id, Arc::clone(&node));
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
            ticket: None,
            outcome: Outcome::NotReturned,
        });
        id
    }

    async fn invoke(self, id: usize, node: Arc<Node>) {
        self.history().live_calls += 1;
        let _ends = OnDrop(|| self.history().live_calls -= 1);
        let [a, b] = node.keys;
        let call = (node.function.call)(&self, Arguments { id, a, b });
        let result = if node.is_enqueued {
            self.own
                .queue()
                .enqueue(call)
                .await
                .map(Reply::Queued)
                .map_err(Error::from)
        } else {
            call.await
        };
        let mut history = self.history();
        history.note(format!(
            "call {id} returns {:?}",
            result.as_ref().map_err(Error::to_string)
        ));
        history.calls[id].outcome = history.call_returns(id, &result);
        if let Ok(Reply::Queued(ticket)) = result {
            history.calls[id].ticket = Some(ticket);
        }
    }

    /// Returns true if no call and no job is left.
    async fn is_idle(&self) -> bool {
        let events = self.history().log.len();
        if self.history().live_calls > 0 {
            return false;
        }
        let counts = self.own.queue().counts().await;
        counts.is_ok_and(|jobs| jobs.due + jobs.running + jobs.retrying == 0) && self.history().log.len() == events
    }

    /// Returns false if a lock is still held after [`RELEASE_LIMIT`].
    async fn until_free(&self) -> bool {
        let stopwatch = Stopwatch::start();
        while let Some(holder) = self.own.holders("").next().await {
            if stopwatch.elapsed() > RELEASE_LIMIT {
                self.history().note(format!("{holder:?}"));
                return false;
            }
            sleep(CHECK_INTERVAL).await;
        }
        true
    }

    fn record_body(&self, call: usize) -> usize {
        let (mut history, lease) = (self.history(), current_lease());
        let id = history.bodies.len();
        history.note(format!(
            "body {id} of call {call} starts, on worker {:?} with {lease:?}",
            self.worker
        ));
        history.bodies.push(Body {
            call,
            replica: self.index,
            worker: self.worker,
            lease,
            state: BodyState::Running,
            compensation: Compensation::NotStarted,
        });
        history.body_starts(id);
        id
    }
}

/// The body of every function.
pub(crate) async fn body(replica: &Replica, call: usize) -> Result<Reply, Error> {
    let id = replica.record_body(call);
    let node = Arc::clone(&replica.history().calls[call].node);
    let mut work = pin!(async {
        if !node.work.is_zero() {
            sleep(node.work).await;
        }
        let calls: Vec<_> = node
            .nested
            .iter()
            .map(|node| replica.call(Arc::clone(node), Some(id)))
            .collect();
        if node.joins {
            join_all(calls).await;
        } else {
            for call in calls {
                call.await;
            }
        }
    });
    // Declared after the work, so that the nested calls see how this body has ended.
    let _ends = OnDrop(|| {
        let mut history = replica.history();
        if history.bodies[id].state == BodyState::Running {
            history.bodies[id].state = history.body_is_dropped(id);
        }
        let state = history.bodies[id].state;
        history.note(format!("body {id} ends: {state:?}"));
    });
    poll_fn(|context| {
        replica.history().body_is_polled(id);
        work.as_mut().poll(context)
    })
    .await;
    let (state, result) = match node.fails {
        true => (BodyState::Failed, Err(Error::Body)),
        false => (BodyState::Succeeded, Ok(Reply::Value(id))),
    };
    replica.history().bodies[id].state = state;
    result
}

/// The compensation of every function that has one.
pub(crate) async fn undo(replica: &Replica, call: usize) -> Result<Reply, Error> {
    replica
        .history()
        .note(format!("the compensation of call {call} starts"));
    let Some(body) = replica.history().compensation_starts(call, replica.index) else {
        return Ok(Reply::Compensated);
    };
    replica.history().bodies[body].compensation = Compensation::Started;
    let locked = replica.own.lock(format!("undo:{body}")).run(sleep(ms(50))).await;
    let mut history = replica.history();
    history.note(format!("the compensation of call {call} ends: {locked:?}"));
    let may_be_late = history.has_real_clock;
    history.check(
        locked.is_ok() || may_be_late,
        "a compensation can take a lock, also during a shutdown",
    );
    history.bodies[body].compensation = Compensation::Finished;
    Ok(Reply::Compensated)
}

struct OnDrop<F: FnMut()>(F);

impl<F: FnMut()> Drop for OnDrop<F> {
    fn drop(&mut self) {
        self.0();
    }
}
