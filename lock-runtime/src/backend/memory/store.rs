//! [`Store`]: all that the managers of one `memory://` URL share.

#[cfg(feature = "queue")]
use std::collections::HashMap;
use std::sync::Arc;

#[cfg(feature = "queue")]
use super::jobs::MemoryJobBackend;
use super::locks::LockTable;
#[cfg(feature = "queue")]
use crate::sync::Mutex;

#[derive(Default)]
pub(super) struct Store {
    pub(super) locks: Arc<LockTable>,
    #[cfg(feature = "queue")]
    jobs: Mutex<HashMap<String, Arc<MemoryJobBackend>>>,
}

#[cfg(feature = "queue")]
impl Store {
    pub(super) fn jobs(&self, namespace: &str) -> Arc<MemoryJobBackend> {
        let create = || Arc::new(MemoryJobBackend::new(Arc::clone(&self.locks), namespace));
        Arc::clone(self.jobs.lock().entry(namespace.to_owned()).or_insert_with(create))
    }
}
