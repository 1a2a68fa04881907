//! A mutex without poisoning.

use std::sync::{MutexGuard, PoisonError};

/// A std mutex that ignores poisoning. The data stays valid after a panic, because no code in this
/// crate panics between two related updates.
///
/// Hold it only briefly. Do not wake a task or drop a lease while holding it, because both can run
/// arbitrary code.
#[derive(Debug, Default)]
pub(crate) struct Mutex<T>(std::sync::Mutex<T>);

impl<T> Mutex<T> {
    pub(crate) const fn new(value: T) -> Self {
        Self(std::sync::Mutex::new(value))
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, T> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
