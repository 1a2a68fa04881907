//! The manager of a call that names none: that of its thread, the installed one, or its worker's.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;

use crate::hold::ambient::WORKER;
use crate::manager::LockManager;

thread_local! {
    /// The managers of this thread's live `DefaultGuard`s, oldest first. The last one is the
    /// current default.
    static DEFAULTS: RefCell<Vec<Rc<LockManager>>> = const { RefCell::new(Vec::new()) };
}

/// Keeps a manager as the default of this thread. [`LockManager::set_default`] returns it.
///
/// The guard is not `Send`, because it belongs to its thread.
#[must_use = "the manager is the default only until the guard is dropped; write `let _guard = …`"]
#[derive(Debug)]
pub struct DefaultGuard(Rc<LockManager>);

impl LockManager {
    /// Makes annotated functions on this thread use this manager instead of the
    /// [installed](Self::install) one, until the guard is dropped. Functions whose attribute sets
    /// the option `manager` are not affected.
    ///
    /// This is for tests that run on one thread, as `#[tokio::test]` and `#[sqlx::test]` do. Each
    /// test then has its own locks. **Tasks on other threads do not see this manager**, for example
    /// tasks that are spawned in a test with `flavor = "multi_thread"`.
    ///
    /// Guards nest: the newest one that is still alive applies. The guard keeps the manager alive.
    ///
    /// ```
    /// use lock_runtime::{LockError, LockManager, distributed_lock};
    ///
    /// #[distributed_lock(key = "order:<id>")]
    /// async fn ship(id: u64) -> Result<(), LockError> {
    ///     Ok(())
    /// }
    ///
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), LockError> {
    /// let _guard = LockManager::in_memory().set_default();
    /// ship(42).await
    /// # }
    /// ```
    pub fn set_default(&self) -> DefaultGuard {
        let manager = Rc::new(self.clone());
        DEFAULTS.with_borrow_mut(|defaults| defaults.push(Rc::clone(&manager)));
        DefaultGuard(manager)
    }

    /// Returns the manager that an annotated function would use here: this thread's
    /// [default](Self::set_default), or else the [installed](Self::install) one, or else, in the
    /// task of a job, its worker's. Returns `None` if there is none of these.
    ///
    /// ```
    /// use lock_runtime::LockManager;
    ///
    /// let _guard = LockManager::in_memory().set_default();
    /// assert!(LockManager::current().is_some());
    /// ```
    #[must_use]
    pub fn current() -> Option<Self> {
        // `try_with` fails only while the thread exits.
        let default = DEFAULTS.try_with(|defaults| defaults.borrow().last().map(|manager| Self::clone(manager)));
        let of_worker = || WORKER.try_with(Arc::clone).ok()?.downcast().ok().map(Self);
        default.ok().flatten().or_else(Self::installed).or_else(of_worker)
    }
}

impl Drop for DefaultGuard {
    fn drop(&mut self) {
        // Search for this guard's entry, because guards can be dropped in any order.
        let _ = DEFAULTS.try_with(|defaults| defaults.borrow_mut().retain(|manager| !Rc::ptr_eq(manager, &self.0)));
    }
}
