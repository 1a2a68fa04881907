//! Each kind of work, with each kind of body, against each way to stop it.

use std::future::pending;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::join_all;
use lock_runtime::{LockError, LockManager, LostReason, distributed_lock, spawn_blocking};
use lock_tests::common::{Count, Gate, LONG, current_lease, free_soon, held, ms, soon};
use lock_tests::traces::Traces;
use lock_tests::{Fixture, TIMEOUT, each_backend, eventually, poll_until, spawn, until_waited_for};
use tokio::runtime::Handle;
use tokio::sync::Notify;

/// A period with only one tick during a test.
const DECADES: Duration = Duration::from_secs(50 * 365 * 24 * 3_600);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Work {
    Call,
    Once,
    Job,
    Tick,
    Leader,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Body {
    Async,
    Blocking,
    /// Waits for a lock that another process holds.
    Nested,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Stop {
    Loss,
    Drop,
    ManagerGrace,
    WorkerGrace,
}

/// One cell of the table, and the signals between its body and the test.
struct Case {
    work: Work,
    body: Body,
    stop: Stop,
    /// The namespace, and the key.
    name: String,
    runs: Count,
    gate: Gate,
    stop_worker: Notify,
    /// Whether `ensure_held` has failed in the blocking closure.
    was_told: Mutex<Option<bool>>,
}

#[distributed_lock(key = "<name>", on_conflict = "queue", attempts = 1)]
async fn job(#[state] state: &(Arc<Case>, LockManager), name: String) -> Result<(), LockError> {
    state.0.body(&state.1).await
}

impl Case {
    /// The first run lasts until it is stopped. Later ones succeed.
    async fn body(self: &Arc<Self>, locks: &LockManager) -> Result<(), LockError> {
        self.runs.add();
        if self.runs.get() > 1 {
            return Ok(());
        }
        if self.body == Body::Blocking {
            let case = Arc::clone(self);
            spawn_blocking(move || {
                Handle::current()
                    .block_on(tokio::time::timeout(TIMEOUT, case.gate.pass()))
                    .unwrap();
                let lease = current_lease();
                assert_eq!(lease.is_held(), lease.ensure_held().is_ok());
                *case.was_told.lock().unwrap() = Some(lease.ensure_held().is_err());
            });
        } else {
            self.gate.signal();
        }
        match self.body {
            Body::Nested => locks.lock("inner").wait_forever().run(async {}).await,
            Body::Async | Body::Blocking => pending().await,
        }
    }

    async fn work(self: Arc<Self>, locks: LockManager) -> Result<(), LockError> {
        let request = locks.lock(&self.name);
        match self.work {
            Work::Call => request.run(self.body(&locks)).await?,
            Work::Once => request.fingerprint(()).run_once(LONG, self.body(&locks)).await?,
            Work::Tick => {
                locks
                    .schedule(&self.name)
                    .attempts_per_tick(1)
                    .every(DECADES, |_| self.body(&locks))
                    .await
            }
            Work::Leader => locks.election(&self.name).lead(|_| self.body(&locks)).await?,
            Work::Job => {
                let grace = if self.stop == Stop::WorkerGrace { ms(20) } else { LONG };
                let worker = locks.worker().state((Arc::clone(&self), locks.clone())).grace(grace);
                worker.run_until(self.stop_worker.notified()).await
            }
        }
    }

    fn has_logged(&self, text: &str) -> bool {
        let events = Traces::of_process().events(|event| event.is_warning() && event.fields.say(text));
        events
            .iter()
            .any(|event| event.fields.say(&self.name) || event.spans.iter().any(|(_, fields)| fields.say(&self.name)))
    }

    async fn until_logged(&self, text: &str) {
        eventually(&format!("{}: {text}", self.name), TIMEOUT, async || {
            self.has_logged(text)
        })
        .await;
    }

    fn assert_result(&self, result: Result<(), LockError>) {
        let reason = result.as_ref().err().and_then(LockError::lost_reason);
        let is_right = match (self.work, self.stop) {
            (Work::Call | Work::Once, Stop::Loss) => reason == Some(LostReason::Missing),
            (Work::Call | Work::Once, _) => reason == Some(LostReason::Shutdown),
            (Work::Leader, Stop::ManagerGrace) => matches!(result, Err(LockError::ShutDown { .. })),
            _ => result.is_ok(),
        };
        assert!(is_right, "{}: {result:?}", self.name);
    }

    async fn check(self: Arc<Self>, fixture: &Fixture) {
        let (name, work, stop) = (&self.name, self.work, self.stop);
        let connect = async || fixture.builder().namespace(name).connect().await.unwrap();
        let (locks, other) = (connect().await, connect().await);
        let _inner = other.lock("inner").acquire().await.unwrap();
        if work == Work::Job {
            let state = (Arc::clone(&self), locks.clone());
            other.queue().enqueue(job(&state, name.clone())).await.unwrap();
        }
        let task = spawn(Arc::clone(&self).work(locks.clone()));
        self.gate.entered().await;
        if self.body == Body::Nested {
            until_waited_for(&other, "inner").await;
        }

        let mut shutdown = None;
        match stop {
            Stop::Loss => assert!(locks.force_release(name).await.unwrap()),
            Stop::Drop => task.abort(),
            Stop::WorkerGrace => self.stop_worker.notify_one(),
            Stop::ManagerGrace => {
                // A leader must not need the grace period.
                let (locks, grace) = (locks.clone(), if work == Work::Leader { LONG } else { ms(20) });
                shutdown = Some(spawn(async move { locks.shutdown(grace).await }));
            }
        }
        let last_failure = match (work, stop) {
            (Work::Job, Stop::Loss) => Some("dead letter"),
            (Work::Tick, Stop::Loss | Stop::Drop) => Some("will not run again"),
            _ => None,
        };
        // A worker and a schedule go on after a loss.
        if let (Stop::Loss, Some(failure)) = (stop, last_failure) {
            self.until_logged(failure).await;
            task.abort();
        }
        match soon(name, task).await {
            Ok(result) => self.assert_result(result),
            Err(error) => assert!(error.is_cancelled(), "{name}: {error}"),
        }
        if work == Work::Job {
            eventually(name, TIMEOUT, async || {
                other.queue().counts().await.unwrap().running == 0
            })
            .await;
        }

        let is_lost = stop == Stop::Loss || (stop == Stop::ManagerGrace && work != Work::Leader);
        let is_cancelled = stop == Stop::Drop && matches!(work, Work::Call | Work::Once);
        if self.body == Body::Blocking {
            assert!(is_lost || held(&other, name).await, "{name}");
            self.gate.open();
            eventually(name, TIMEOUT, async || self.was_told.lock().unwrap().is_some()).await;
            assert_eq!(*self.was_told.lock().unwrap(), Some(!is_cancelled), "{name}");
        }
        if let Some(shutdown) = shutdown {
            soon(name, shutdown).await.unwrap();
        }
        free_soon(&other, name).await;
        for (warning, is_expected) in [("lease lost", is_lost), ("cancelled halfway", is_cancelled)] {
            if is_expected {
                self.until_logged(warning).await;
            } else {
                assert!(!self.has_logged(warning), "{name}: {warning}");
            }
        }

        // Another process repeats the work, unless its only attempt is used.
        let runs = self.runs.get();
        assert_eq!(
            runs,
            1 + u32::from((work, stop) == (Work::Leader, Stop::Loss)),
            "{name}"
        );
        let successor = spawn(Arc::clone(&self).work(other));
        match last_failure {
            Some(failure) => self.until_logged(failure).await,
            None => eventually(name, TIMEOUT, async || self.runs.get() > runs).await,
        }
        successor.abort();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stopped_work_has_right_lock_attempts_result_and_log() {
    Traces::of_process();
    each_backend(async |fixture| {
        let works = [Work::Call, Work::Once, Work::Job, Work::Tick, Work::Leader].into_iter();
        let rows = works.flat_map(|work| [Stop::Loss, Stop::Drop, Stop::ManagerGrace].map(|stop| (work, stop)));
        for (work, stop) in rows.chain([(Work::Job, Stop::WorkerGrace)]) {
            let case = |body| Case {
                work,
                body,
                stop,
                name: format!("{}-{work:?}-{body:?}-{stop:?}.", fixture.name()),
                runs: Count::default(),
                gate: Gate::default(),
                stop_worker: Notify::new(),
                was_told: Mutex::default(),
            };
            let bodies = [Body::Async, Body::Blocking, Body::Nested];
            join_all(bodies.map(|body| Arc::new(case(body)).check(&fixture))).await;
        }
    })
    .await;
}

/// Its body sees the end of the grace period, as one on another thread can.
#[distributed_lock(key = "job", on_conflict = "queue", attempts = 1, on_lost = "continue")]
async fn fails_when_lost(#[state] gate: &Gate, panics: bool) -> Result<(), LockError> {
    gate.signal();
    current_lease().lost().await;
    assert!(!panics, "on purpose");
    Err(LockError::unavailable("any error"))
}

#[tokio::test]
async fn job_that_fails_because_of_shutdown_uses_no_attempt() {
    for panics in [false, true] {
        let (fixture, gate) = (Fixture::memory().await, Gate::default());
        let queue = fixture.another_manager().queue();
        let traces = Traces::of_process();
        let job_id = queue.enqueue(fails_when_lost(&gate, panics)).await.unwrap();
        let worker = spawn(
            fixture
                .manager()
                .worker()
                .state(gate.clone())
                .run_until(pending::<()>()),
        );
        gate.entered().await;
        fixture.manager().shutdown(Duration::ZERO).await;
        worker.await.unwrap().unwrap();
        assert_eq!(queue.counts().await.unwrap().due, 1);
        let warnings = traces.events(|event| event.is_warning() && event.shown("job_id") == [job_id.to_string()]);
        assert!(warnings[0].fields.say(if panics { "on purpose" } else { "any error" }));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tick_that_fails_because_of_shutdown_uses_no_attempt() {
    let (fixture, gate) = (Fixture::memory().await, Gate::default());
    for locks in [fixture.manager(), fixture.another_manager()] {
        let started = gate.clone();
        let schedule = spawn(locks.schedule("sweep").attempts_per_tick(1).every(DECADES, move |_| {
            started.signal();
            let lease = current_lease();
            tokio::task::block_in_place(|| Handle::current().block_on(lease.lost()));
            std::future::ready(Err("any error"))
        }));
        gate.entered().await;
        locks.shutdown(Duration::ZERO).await;
        schedule.await.unwrap().unwrap();
    }
}

#[tokio::test]
async fn closure_is_told_when_its_leader_returns() {
    let locks = LockManager::in_memory();
    let until_lost = || Handle::current().block_on(soon("the end", current_lease().lost()));
    let leader = locks
        .election("leader")
        .lead(|_| std::future::ready(spawn_blocking(until_lost)));
    assert_eq!(leader.await.unwrap().await.unwrap(), LostReason::Shutdown);
    assert!(!held(&locks, "leader").await);
}

#[tokio::test(start_paused = true)]
async fn failure_during_grace_uses_attempt_unless_shutdown_has_refused_call() {
    for (inner, expected_runs) in [("nested", 1), ("spawned", 2), ("leader", 2)] {
        let (fixture, runs) = (Fixture::memory().await, Count::default());
        for locks in [fixture.manager(), fixture.another_manager()] {
            let schedule = locks.schedule("sweep").attempts_per_tick(1).every(DECADES, async |_| {
                runs.add();
                tokio::time::sleep(ms(200)).await;
                let request = locks.lock("inner");
                match inner {
                    "nested" => request.run(async {}).await?,
                    "spawned" => spawn(request.run(async {})).await.unwrap()?,
                    _ => locks.election("inner").lead(|_| async {}).await?,
                }
                Err::<(), _>(LockError::unavailable("its own error"))
            });
            let shutdown = async {
                tokio::time::sleep(ms(100)).await;
                locks.shutdown(LONG).await;
            };
            tokio::join!(schedule, shutdown).0.unwrap();
        }
        assert_eq!(runs.get(), expected_runs);
    }
}

/// What a run asks of a second manager.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Request {
    Lock,
    Queue,
    Inspect,
    /// A body that is still running when the grace period of the second manager ends.
    EndlessBody,
    Nothing,
}

/// A run that uses a second manager, and then fails.
struct Neighbours {
    second: LockManager,
    request: Request,
    started: Gate,
    refused: Gate,
}

#[distributed_lock(key = "neighbours", on_conflict = "queue", attempts = 1)]
async fn calls_second_manager(#[state] neighbours: &Arc<Neighbours>) -> Result<(), LockError> {
    neighbours.run().await
}

impl Neighbours {
    async fn run(&self) -> Result<(), LockError> {
        let lock = self.second.lock("second");
        if self.request != Request::EndlessBody {
            self.started.pass().await;
        }
        let outcome = match self.request {
            Request::Lock => lock.run(async {}).await,
            Request::Queue => self.second.queue().counts().await.map(drop),
            Request::Inspect => self.second.inspect("second").await.map(drop),
            Request::EndlessBody => lock.run(self.started.pass()).await,
            Request::Nothing => Err(LockError::unavailable("its own error")),
        };
        self.refused.pass().await;
        outcome
    }

    /// Returns true if the run has used its only attempt.
    async fn uses_attempt(fixture: &Fixture, work: Work, request: Request) -> bool {
        let name = format!("{work:?}-{request:?}.");
        let connect = async || fixture.builder().namespace(&name).connect().await.unwrap();
        let locks = connect().await;
        let other = connect().await;
        let neighbours = Arc::new(Self {
            second: connect().await,
            request,
            started: Gate::default(),
            refused: Gate::default(),
        });
        let schedule = |locks: &LockManager| locks.schedule("neighbours").attempts_per_tick(1);
        let run = async {
            if work == Work::Tick {
                return schedule(&locks).every(DECADES, |_| neighbours.run()).await;
            }
            other.queue().enqueue(calls_second_manager(&neighbours)).await?;
            locks.worker().state(Arc::clone(&neighbours)).run().await
        };
        let shutdowns = async {
            neighbours.started.entered().await;
            neighbours.second.shutdown(Duration::ZERO).await;
            if request != Request::EndlessBody {
                neighbours.started.open();
            }
            neighbours.refused.entered().await;
            tokio::join!(biased; locks.shutdown(LONG), async { neighbours.refused.open() });
        };
        tokio::join!(run, shutdowns).0.unwrap();
        if work == Work::Job {
            return other.queue().counts().await.unwrap().dead == 1;
        }
        // This returns only for a tick that has an attempt left.
        let repeated = Gate::default();
        let successor = schedule(&other).every(DECADES, async |_| {
            repeated.signal();
            Ok::<(), LockError>(())
        });
        poll_until(successor, soon(&name, repeated.entered())).await;
        false
    }
}

#[tokio::test]
async fn run_that_meets_shutdown_of_second_manager_uses_no_attempt_during_its_own() {
    each_backend(async |fixture| {
        for work in [Work::Job, Work::Tick] {
            for request in [Request::Lock, Request::Queue, Request::Inspect, Request::EndlessBody] {
                let uses_attempt = Neighbours::uses_attempt(&fixture, work, request).await;
                assert!(!uses_attempt, "{work:?}, {request:?}");
            }
        }
        assert!(Neighbours::uses_attempt(&fixture, Work::Job, Request::Nothing).await);
    })
    .await;
}
