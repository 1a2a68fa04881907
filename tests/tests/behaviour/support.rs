//! Shared helpers: time limits, bodies that wait for a signal, and records of when locks were held.

use std::sync::{Arc, Mutex};

use lock_runtime::{LockError, LockManager, distributed_lock};
use lock_tests::common::{Gate, held, lease_here, runtime, soon};
use lock_tests::spawn;

/// [`held`] for code that cannot await, from a runtime of its own.
pub(crate) fn held_blocking(manager: &LockManager, key: &str) -> bool {
    std::thread::scope(|scope| {
        let look = || runtime().block_on(held(manager, key));
        scope.spawn(look).join().unwrap()
    })
}

/// The key of the hold that surrounds the caller.
pub(crate) fn key_here() -> String {
    lease_here().key().to_string()
}

/// What happened, in order.
#[derive(Clone, Default)]
pub(crate) struct Log(Arc<Mutex<Vec<String>>>);

impl Log {
    pub(crate) fn say(&self, line: impl Into<String>) {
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
        self.0.say("dropped");
    }
}

/// Says, when it is dropped, whether the lock was still held then.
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
            .say(format!("{}: {}", self.name, if held { "held" } else { "free" }));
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

/// What a body of these tests fails with when it is told to, beside the lock's own errors.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BodyError {
    #[error("the body failed")]
    Failed,
    #[error(transparent)]
    Lock(#[from] LockError),
}

/// The end of a body: as it is told.
pub(crate) async fn end(end: End) -> Result<(), BodyError> {
    match end {
        End::Returns => Ok(()),
        End::Fails => Err(BodyError::Failed),
        End::Panics => panic!("this body panics because the test wants it to"),
        End::Cancelled => std::future::pending().await,
    }
}

/// Runs a call in a task until the body ended in the way it was told; a body that is to be
/// cancelled is, once it is at the gate.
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
