//! Temporaries in a body's tail expression follow the drop order of the user's edition.

#![allow(
    missing_docs,
    let_underscore_drop,
    tail_expr_drop_order, // what is tested
    clippy::implicit_return,
    clippy::expect_used,
    clippy::unwrap_used
)]

use locks::{LockError, LockManager, distributed_lock};
use std::sync::Mutex;

type Log = Mutex<Vec<&'static str>>;

/// Logs its name when it is dropped.
struct Noted<'log>(&'static str, &'log Log);

impl Noted<'_> {
    const fn length(&self) -> usize {
        self.0.len()
    }
}

impl Drop for Noted<'_> {
    fn drop(&mut self) {
        self.1.lock().unwrap().push(self.0);
    }
}

#[allow(clippy::unused_async)]
async fn plain(log: &Log, _parameter: Noted<'_>) -> Result<usize, LockError> {
    let _local = Noted("local", log);
    Ok(Noted("guard", log).length())
}

#[distributed_lock(key = "last", crate = ::locks)]
async fn locked(log: &Log, _parameter: Noted<'_>) -> Result<usize, LockError> {
    let _local = Noted("local", log);
    Ok(Noted("guard", log).length())
}

#[test]
fn tail_expression_temporary_drops_as_in_plain_function() {
    LockManager::in_memory().install().expect("nobody else installs one");
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    let (without, with) = (Log::default(), Log::default());
    assert_eq!(
        runtime.block_on(plain(&without, Noted("parameter", &without))).unwrap(),
        5
    );
    assert_eq!(runtime.block_on(locked(&with, Noted("parameter", &with))).unwrap(), 5);
    assert_eq!(*without.lock().unwrap(), ["local", "guard", "parameter"]);
    assert_eq!(*with.lock().unwrap(), *without.lock().unwrap());
}
