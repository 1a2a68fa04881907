//! Runs a test in many interleavings of its threads, with shuttle.
//!
//! Shuttle's own types work only inside such a test, so they would need a build of their own. The
//! types here are those of std, and only tell shuttle where it may switch threads. It does not
//! switch inside tokio or another crate, and treats all atomics as sequentially consistent.
//!
//! Shuttle's threads are coroutines on one real thread, so they share its thread-locals. All of
//! them see the test's runtime and its clock, and must not run a body, which sets `hold::ambient`.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::ops::{Deref, DerefMut};
use std::sync::{Arc, LockResult, PoisonError, TryLockError, atomic};
use std::time::Duration;

use futures_util::FutureExt;
use shuttle::scheduler::{PctScheduler, RandomScheduler};
use shuttle::{Config, MaxSteps, Runner};
use tokio::task::unconstrained;

const SEED: u64 = 7;
/// How many interleavings each of the two schedulers tries.
const RUNS: usize = 500;
/// One scheduler switches at random. The other lets a thread run on, and preempts it this often in
/// a run, which finds the races that need a long pause.
const PREEMPTIONS: usize = 2;
/// A run that takes more steps has a deadlock, or has lost a wake-up.
const MAX_STEPS: usize = 20_000;

thread_local! {
    static IS_INTERLEAVED: Cell<bool> = const { Cell::new(false) };
}

/// Runs `test` many times, and returns its distinct outputs. The seed is fixed.
///
/// `test` runs on a tokio runtime that stands for the background thread, and starts other threads
/// with [`spawn`]. The clock moves only if the test advances it, so no timeout hides a lost
/// wake-up.
pub(crate) fn interleave<T, F>(test: fn() -> F) -> BTreeSet<T>
where
    T: Ord + Send + 'static,
    F: Future<Output = T> + 'static,
{
    let outputs = Arc::new(std::sync::Mutex::new(BTreeSet::new()));
    let run = {
        let outputs = Arc::clone(&outputs);
        move || {
            let output = run_once(test());
            outputs.lock().unwrap().insert(output);
        }
    };
    let mut config = Config::new();
    config.max_steps = MaxSteps::FailAfter(MAX_STEPS);
    Runner::new(RandomScheduler::new_from_seed(SEED, RUNS), config.clone()).run(run.clone());
    Runner::new(PctScheduler::new_from_seed(SEED, PREEMPTIONS + 1, RUNS), config).run(run);
    std::mem::take(&mut outputs.lock().unwrap())
}

fn run_once<T>(test: impl Future<Output = T>) -> T {
    fastrand::seed(SEED);
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_time().start_paused(true).build().unwrap();
    // An idle runtime would advance its clock, or block the real thread.
    runtime.spawn(async {
        loop {
            shuttle::thread::yield_now();
            tokio::task::yield_now().await;
        }
    });
    IS_INTERLEAVED.set(true);
    let output = runtime.block_on(test);
    IS_INTERLEAVED.set(false);
    output
}

/// Starts a thread of the application, which polls `future`.
pub(crate) fn spawn<F: Future + 'static>(future: F) -> impl Future<Output = F::Output> {
    shuttle::future::spawn_local(unconstrained(future)).map(Result::unwrap)
}

fn is_interleaved() -> bool {
    IS_INTERLEAVED.get() && !std::thread::panicking()
}

/// Lets shuttle switch to another thread.
fn switch() {
    if is_interleaved() {
        keeping_budget(|| shuttle::thread::sleep(Duration::ZERO));
    }
}

/// Tokio's cooperative budget is a thread-local, which `unconstrained` restores afterwards.
fn keeping_budget(switch: impl FnOnce()) {
    unconstrained(async { switch() }).now_or_never();
}

#[derive(Debug, Default)]
pub(super) struct Mutex<T>(std::sync::Mutex<T>);

impl<T> Mutex<T> {
    pub(super) const fn new(value: T) -> Self {
        Self(std::sync::Mutex::new(value))
    }

    pub(super) fn lock(&self) -> LockResult<MutexGuard<'_, T>> {
        switch();
        while is_interleaved() && matches!(self.0.try_lock(), Err(TryLockError::WouldBlock)) {
            keeping_budget(shuttle::thread::yield_now);
        }
        Ok(MutexGuard {
            guard: self.0.lock().unwrap_or_else(PoisonError::into_inner),
            _after_unlock: SwitchOnDrop,
        })
    }
}

pub(crate) struct MutexGuard<'a, T> {
    guard: std::sync::MutexGuard<'a, T>,
    _after_unlock: SwitchOnDrop,
}

impl<T> Deref for MutexGuard<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.guard
    }
}

impl<T> DerefMut for MutexGuard<'_, T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.guard
    }
}

struct SwitchOnDrop;

impl Drop for SwitchOnDrop {
    fn drop(&mut self) {
        switch();
    }
}

pub(crate) type AtomicBool = Atomic<atomic::AtomicBool>;
pub(crate) type AtomicU8 = Atomic<atomic::AtomicU8>;

/// Switches threads before each operation.
#[derive(Default)]
pub(crate) struct Atomic<A>(A);

impl<A> Atomic<A> {
    pub(crate) fn new(value: impl Into<A>) -> Self {
        Self(value.into())
    }
}

impl<A> Deref for Atomic<A> {
    type Target = A;

    fn deref(&self) -> &A {
        switch();
        &self.0
    }
}
