//! Gets the key and the arguments out of the future of a function with `on_conflict = "queue"`,
//! without running its body.

use std::cell::RefCell;
use std::pin::pin;
use std::task::{Context, Waker};
use std::time::Duration;

use crate::call::attribute::CAPTURING;
use crate::error::LockError;
use crate::jobs::declare::arguments::Arguments;
use crate::jobs::declare::registry::Function;
use crate::key::Key;
use crate::manager::LockManager;

tokio::task_local! {
    /// Receives the calls of the future that `capture` is polling.
    static CAPTURED: RefCell<Vec<Result<CapturedCall, LockError>>>;
}

/// Everything that a job is made of.
pub(crate) struct CapturedCall {
    /// The attribute's `manager`, if it has one.
    pub(crate) manager: Option<LockManager>,
    pub(crate) key: Key,
    pub(crate) function: &'static Function,
    pub(crate) retry_delay: Duration,
    pub(crate) arguments: Arguments,
}

/// Polls `call` once. `method` is the user's entry point, for the error message.
pub(crate) fn capture(method: &'static str, call: impl Future) -> Result<CapturedCall, LockError> {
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
pub(crate) fn is_wanted() -> bool {
    CAPTURED.try_with(|_| ()).is_ok()
}

/// Passes `call` to [`capture`]. Panics unless [`is_wanted`] is true.
pub(crate) fn finish(call: Result<CapturedCall, LockError>) {
    CAPTURED.with(|calls| calls.borrow_mut().push(call));
}
