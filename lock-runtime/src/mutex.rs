//! A mutex without poisoning.

use std::sync::{MutexGuard, PoisonError};

/// The mutex of std, for data that is valid after a panic: nothing here panics between two changes that belong together.
///
/// Hold it for a few operations only. Do not wake a task or drop a lease under it, because that runs the code of others.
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
