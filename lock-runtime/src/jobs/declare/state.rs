//! The values for `self` and for `#[state]` parameters: one value of each type.

use std::any::{Any, TypeId};
use std::collections::HashMap;
use std::sync::Arc;

/// A value of type `T` is stored as a `Box<T>`, so that it can also be looked up for an unsized
/// `T`.
#[derive(Clone, Default)]
pub(crate) struct WorkerState(Arc<HashMap<TypeId, Arc<dyn Any + Send + Sync>>>);

impl WorkerState {
    pub(crate) fn with<T: Any + Send + Sync>(mut self, value: T) -> Self {
        Arc::make_mut(&mut self.0).insert(TypeId::of::<T>(), Arc::new(Box::new(value)));
        self
    }

    /// Returns the value of type `T`, or else the one in the `Arc<T>`.
    pub(crate) fn get<T: Any + ?Sized>(&self) -> Option<&T> {
        self.exactly::<T>()
            .or_else(|| self.exactly::<Arc<T>>().map(Arc::as_ref))
    }

    fn exactly<T: Any + ?Sized>(&self) -> Option<&T> {
        self.0
            .get(&TypeId::of::<T>())?
            .downcast_ref::<Box<T>>()
            .map(Box::as_ref)
    }
}
