//! Gets the key and the arguments out of the future of a function with `on_conflict = "queue"`,
//! without running its body.

use std::cell::RefCell;
use std::pin::pin;
use std::task::{Context, Waker};
use std::time::Duration;

use super::arguments::Arguments;
use super::registry::Function;
use crate::call::annotated::CAPTURING;
use crate::error::LockError;
use crate::key::Key;
use crate::manager::LockManager;

tokio::task_local! {
    /// Receives the calls of the future that `capture` is polling.
    static CAPTURED: RefCell<Vec<Result<CapturedCall, LockError>>>;
}

/// Everything that a job is made of.
pub(super) struct CapturedCall {
    /// The attribute's `manager`, if it has one.
    pub(super) manager: Option<LockManager>,
    pub(super) key: Key,
    pub(super) function: &'static Function,
    pub(super) delay: Duration,
    pub(super) arguments: Arguments,
}

impl CapturedCall {
    /// Returns the attribute's manager, or else the installed one.
    pub(super) fn take_manager(&mut self) -> Result<LockManager, LockError> {
        let manager = self.manager.take().or_else(LockManager::current);
        let key = Some(self.key.clone());
        manager.ok_or(LockError::NoManager { key })
    }
}

/// Polls `call` once. `method` is the user's entry point, for the error message.
pub(super) fn capture(method: &'static str, call: impl Future) -> Result<CapturedCall, LockError> {
    let poll = || {
        let has_ended = pin!(call).poll(&mut Context::from_waker(Waker::noop())).is_ready();
        (has_ended, CAPTURED.with(RefCell::take))
    };
    match CAPTURING.sync_scope((), || CAPTURED.sync_scope(RefCell::default(), poll)) {
        (true, mut calls) if calls.len() == 1 => calls.remove(0),
        _ => {
            let reason = format!(
                "expected one call to a function with `on_conflict = \"queue\"` and no other `.await`, as in \
                 `{method}(send_mail(id))`; any other code has run up to its first `.await`"
            );
            Err(LockError::invalid_option(None, method, reason))
        }
    }
}

/// Returns true if [`capture`] is polling the current future.
pub(super) fn is_wanted() -> bool {
    CAPTURED.try_with(|_| ()).is_ok()
}

/// Passes `call` to [`capture`]. Panics unless [`is_wanted`] is true.
pub(super) fn finish(call: Result<CapturedCall, LockError>) {
    CAPTURED.with(|calls| calls.borrow_mut().push(call));
}
