//! The context in which code runs, without its being passed as an argument.

use std::any::Any;
use std::cell::RefCell;
use std::sync::Arc;

use tokio::task;

use super::Hold;

thread_local! {
    /// The calls that this thread is polling, from the outermost to the innermost.
    static HOLDS: RefCell<Vec<EnteredHold>> = const { RefCell::new(Vec::new()) };
}

tokio::task_local! {
    /// The manager of the worker whose job runs here. This layer cannot name its type.
    pub(crate) static WORKER: Arc<dyn Any + Send + Sync>;
    /// Set while a compensation is polled.
    pub(crate) static COMPENSATING: ();
}

struct EnteredHold {
    hold: Hold,
    /// An executor inside a body, such as a `LocalSet`, polls other tasks on the same thread. Those
    /// must not see the hold.
    task: Option<task::Id>,
}

/// The holds of the calls that surround the running code, from the innermost to the outermost.
pub(super) struct Holds<'a>(&'a [EnteredHold]);

impl<'a> Iterator for Holds<'a> {
    type Item = &'a Hold;

    fn next(&mut self) -> Option<&'a Hold> {
        let (innermost, outer) = self
            .0
            .split_last()
            .filter(|(entered, _)| entered.task == task::try_id())?;
        self.0 = outer;
        Some(&innermost.hold)
    }
}

/// Also works in the destructor of another thread-local.
pub(super) fn with_holds<T>(read: impl Fn(Holds<'_>) -> T) -> T {
    let found = HOLDS.try_with(|holds| read(Holds(&holds.borrow())));
    found.unwrap_or_else(|_| read(Holds(&[])))
}

/// Calls `poll` as code that `hold` surrounds. The hold is moved away for that time.
pub(super) fn enter_hold<T>(hold: &mut Hold, poll: impl FnOnce() -> T) -> T {
    /// Moves the hold back even if `poll` panics, so that its locks are released only after the
    /// body is dropped.
    struct Leave<'a>(&'a mut Hold);

    impl Drop for Leave<'_> {
        fn drop(&mut self) {
            if let Some(entered) = HOLDS.with_borrow_mut(Vec::pop) {
                *self.0 = entered.hold;
            }
        }
    }

    let task = task::try_id();
    HOLDS.with_borrow_mut(|holds| {
        holds.push(EnteredHold {
            hold: std::mem::take(hold),
            task,
        })
    });
    let _leave = Leave(hold);
    poll()
}
