//! Helpers of this suite: event logs, drop probes, and bodies that end in a chosen way.

use std::sync::{Arc, Mutex};

use lock_runtime::{LockError, LockManager, distributed_lock};
use lock_tests::common::{Gate, current_lease, held, runtime, soon};
use lock_tests::spawn;

/// A blocking version of [`held`], which uses a runtime of its own.
pub(crate) fn held_blocking(manager: &LockManager, key: &str) -> bool {
    std::thread::scope(|scope| {
        let check = || runtime().block_on(held(manager, key));
        scope.spawn(check).join().unwrap()
    })
}

/// Returns the key of the enclosing body.
pub(crate) fn current_key() -> String {
    current_lease().key().to_string()
}

/// A shared list of events, in order.
#[derive(Clone, Default)]
pub(crate) struct Log(Arc<Mutex<Vec<String>>>);

impl Log {
    pub(crate) fn push(&self, line: impl Into<String>) {
        self.0.lock().unwrap().push(line.into());
    }

    pub(crate) fn lines(&self) -> Vec<String> {
        self.0.lock().unwrap().clone()
    }
}

/// Logs "dropped" when it is dropped.
pub(crate) struct LogOnDrop(pub(crate) Log);

impl Drop for LogOnDrop {
    fn drop(&mut self) {
        self.0.push("dropped");
    }
}

/// When dropped, logs whether the lock is still held.
pub(crate) struct Witness {
    name: &'static str,
    key: &'static str,
    manager: LockManager,
    log: Log,
}

impl Witness {
    pub(crate) fn new(name: &'static str, key: &'static str, manager: &LockManager, log: &Log) -> Witness {
        Witness {
            name,
            key,
            manager: manager.clone(),
            log: log.clone(),
        }
    }
}

impl Drop for Witness {
    fn drop(&mut self) {
        let held = held_blocking(&self.manager, self.key);
        self.log
            .push(format!("{}: {}", self.name, if held { "held" } else { "free" }));
    }
}

/// How a body ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum End {
    Returns,
    Fails,
    Panics,
    Cancelled,
}

impl std::fmt::Display for End {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        std::fmt::Debug::fmt(self, f)
    }
}

/// Every way in which a body can end.
pub(crate) const ENDS: [End; 4] = [End::Returns, End::Fails, End::Panics, End::Cancelled];

/// The error type of test bodies.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BodyError {
    #[error("the body failed")]
    Failed,
    #[error(transparent)]
    Lock(#[from] LockError),
}

/// Ends a body in the given way.
pub(crate) async fn end(end: End) -> Result<(), BodyError> {
    match end {
        End::Returns => Ok(()),
        End::Fails => Err(BodyError::Failed),
        End::Panics => panic!("this body panics on purpose"),
        End::Cancelled => std::future::pending().await,
    }
}

/// Spawns `call`, opens the gate, and asserts that the call ends as `end` says. For
/// [`End::Cancelled`] it aborts the task.
pub(crate) async fn run_to_end<F>(call: F, gate: &Gate, end: End)
where
    F: Future<Output = Result<(), BodyError>> + Send + 'static,
{
    let task = spawn(call);
    gate.entered().await;
    gate.open();
    if end == End::Cancelled {
        task.abort();
    }
    let ended = soon("the call ends", task).await;
    match end {
        End::Returns => ended.unwrap().unwrap(),
        End::Fails => assert!(matches!(ended.unwrap(), Err(BodyError::Failed))),
        End::Panics => assert!(ended.unwrap_err().is_panic()),
        End::Cancelled => assert!(ended.unwrap_err().is_cancelled()),
    }
}

/// Calls a function under `fail`, `retry` and `skip`. Each call must fail without waiting and
/// without running its body.
pub(crate) async fn errors_under_every_policy(locks: &LockManager, key: &str) -> [LockError; 3] {
    #[distributed_lock(key = key, on_conflict = "fail", manager = locks)]
    async fn fails(locks: &LockManager, key: &str) -> Result<(), LockError> {
        panic!("the body ran")
    }
    #[distributed_lock(key = key, on_conflict = "retry", wait = "60s", manager = locks)]
    async fn retries(locks: &LockManager, key: &str) -> Result<(), LockError> {
        panic!("the body ran")
    }
    #[distributed_lock(key = key, on_conflict = "skip", manager = locks)]
    async fn skips(locks: &LockManager, key: &str) -> Result<(), LockError> {
        panic!("the body ran")
    }
    let calls = async {
        [
            fails(locks, key).await,
            retries(locks, key).await,
            skips(locks, key).await,
        ]
    };
    soon("three errors", calls).await.map(Result::unwrap_err)
}
