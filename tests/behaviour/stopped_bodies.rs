//! Whoever stops a body, and whichever interface runs it, its lock outlives it.

use std::future::pending;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::join_all;
use lock_runtime::{LockError, LockManager, distributed_lock, shield};
use lock_tests::common::{Gate, LONG, ms, soon};
use lock_tests::{Fixture, TIMEOUT, poll_until, spawn};
use tokio::time::{Instant, sleep};

use crate::each_backend_or_store;

/// How long a body runs before it is stopped, and so how long its lock is kept.
const RUNS_FOR: Duration = ms(500);
/// A period with only one tick during a test.
const DECADES: Duration = Duration::from_secs(50 * 365 * 24 * 3_600);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Work {
    Call,
    Run,
    OnePermit,
    Once,
    Job,
    Tick,
    Leader,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Stop {
    Caller,
    Shutdown,
    MaxHold,
    ShieldLimit,
    Panic,
}

struct Case {
    work: Work,
    stop: Stop,
    gate: Gate,
    began: OnceLock<Instant>,
    stopped: OnceLock<Instant>,
}

struct RecordsStop<'a>(&'a Case);

impl Drop for RecordsStop<'_> {
    fn drop(&mut self) {
        self.0.stopped.get_or_init(Instant::now);
    }
}

#[distributed_lock(key = "stopped", max_hold = case.max_hold(), manager = locks)]
async fn call(locks: &LockManager, case: &Case) -> Result<(), LockError> {
    case.body().await
}

#[distributed_lock(key = "stopped", on_conflict = "queue", attempts = 1, max_hold = case.max_hold())]
async fn job(#[state] case: &Arc<Case>) -> Result<(), LockError> {
    case.body().await
}

impl Case {
    fn max_hold(&self) -> Duration {
        if self.stop == Stop::MaxHold { RUNS_FOR } else { LONG }
    }

    /// The first run lasts until it is stopped. Later ones succeed.
    async fn body(&self) -> Result<(), LockError> {
        if self.began.set(Instant::now()).is_err() {
            return Ok(());
        }
        let _records = RecordsStop(self);
        self.gate.signal();
        sleep(RUNS_FOR).await;
        if self.stop == Stop::Panic {
            // The hook of `panic!` may block the other cases while it prints a backtrace.
            std::panic::resume_unwind(Box::new("on purpose"));
        }
        pending().await
    }

    async fn work(self: Arc<Self>, locks: LockManager) -> Result<(), LockError> {
        let max_hold = self.max_hold();
        let request = locks.lock("stopped").max_hold(max_hold);
        match self.work {
            Work::Call => call(&locks, &self).await,
            Work::Run => request.run(self.body()).await?,
            Work::OnePermit => request.permits(1).run(self.body()).await?,
            Work::Once => request.fingerprint(()).run_once(LONG, self.body()).await?,
            Work::Job => {
                locks.queue().enqueue(job(&self)).await?;
                locks.worker().state(self).run().await
            }
            Work::Tick => {
                let schedule = locks.schedule("stopped").attempts_per_tick(1).max_hold(max_hold);
                schedule.every(DECADES, |_| self.body()).await
            }
            Work::Leader => {
                let election = locks.election("stopped").max_hold(max_hold);
                election.lead(|_| self.body()).await?
            }
        }
    }

    async fn check(self: Arc<Self>, fixture: &Fixture) {
        let name = format!("{:?}-{:?}.", self.work, self.stop);
        let connect = async || fixture.builder().namespace(&name).connect().await.unwrap();
        let (locks, other) = (connect().await, connect().await);
        let work = Arc::clone(&self).work(locks.clone());
        let task = match self.stop {
            Stop::ShieldLimit => spawn(shield(work).limit(ms(50))),
            _ => spawn(work),
        };
        self.gate.entered().await;
        let stop = async {
            sleep(RUNS_FOR).await;
            match self.stop {
                Stop::Caller | Stop::ShieldLimit => task.abort(),
                Stop::Shutdown => locks.shutdown(Duration::ZERO).await,
                Stop::MaxHold | Stop::Panic => {}
            }
        };
        let next = other.lock("stopped").wait(TIMEOUT).run(async { Instant::now() });
        let ((), next_began) = tokio::join!(stop, next);
        task.abort();

        let began = *self.began.get().unwrap();
        let stopped = (began + self.max_hold()).min(*self.stopped.get().unwrap());
        let ran_for = stopped - began;
        let kept = next_began.unwrap() - stopped;
        // On a busy machine, the body notes its end later than the library does.
        assert!(kept >= ran_for.min(RUNS_FOR) / 2, "{name} was kept for {kept:?}");
    }
}

#[tokio::test]
async fn stopped_body_keeps_its_lock() {
    each_backend_or_store(async |fixture| {
        use {Stop::*, Work::*};
        for work in [Call, Run, OnePermit, Once, Job, Tick, Leader] {
            if work == Job && fixture.name() == "sqlite" {
                continue;
            }
            let case = |stop| Case {
                work,
                stop,
                gate: Gate::default(),
                began: OnceLock::new(),
                stopped: OnceLock::new(),
            };
            let stops = [Caller, Shutdown, MaxHold, ShieldLimit, Panic];
            join_all(stops.map(|stop| Arc::new(case(stop)).check(&fixture))).await;
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn shutdown_keeps_lock_of_body_that_is_not_polled_but_frees_a_guard() {
    let fixture = Fixture::memory().await;
    let (locks, other) = (fixture.manager(), fixture.another_manager());
    let _guard = locks.lock("guard").acquire().await.unwrap();
    let escapes = async { locks.lock("returned").reentrant().acquire().await.unwrap() };
    let _reentered = locks.lock("returned").run(escapes).await.unwrap();
    let mut call = Box::pin(locks.lock("body").run(pending::<()>()));
    poll_until(call.as_mut(), sleep(RUNS_FOR)).await;
    soon("the shutdown", locks.shutdown(Duration::ZERO)).await;
    assert!(other.inspect("guard").await.unwrap().is_none());
    assert!(other.inspect("returned").await.unwrap().is_none());
    assert!(other.inspect("body").await.unwrap().is_some());
}
