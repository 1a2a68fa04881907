//! [`Store`]: all that the managers of one `memory://` URL share.

#[cfg(feature = "queue")]
use std::collections::HashMap;
use std::sync::Arc;

#[cfg(feature = "queue")]
use super::jobs::NamespaceJobs;
use super::locks::LockTable;
#[cfg(feature = "queue")]
use crate::sync::Mutex;

#[derive(Default)]
pub(super) struct Store {
    pub(super) locks: Arc<LockTable>,
    #[cfg(feature = "queue")]
    jobs: Mutex<HashMap<String, Arc<NamespaceJobs>>>,
}

#[cfg(feature = "queue")]
impl Store {
    pub(super) fn jobs(&self, namespace: &str) -> Arc<NamespaceJobs> {
        let mut jobs = self.jobs.lock();
        Arc::clone(jobs.entry(namespace.to_owned()).or_default())
    }
}
