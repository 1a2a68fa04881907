//! [`Store`]: all that the managers of one `memory://` URL share.

#[cfg(feature = "queue")]
use std::collections::HashMap;
use std::sync::Arc;

#[cfg(feature = "queue")]
use super::jobs::NamespaceJobs;
use super::locks::LockTable;
#[cfg(feature = "queue")]
use crate::sync::Mutex;

pub(super) struct Store {
    pub(super) locks: Arc<LockTable>,
    #[cfg(feature = "queue")]
    jobs: Mutex<HashMap<String, Arc<NamespaceJobs>>>,
}

impl Store {
    /// Its fencing tokens are above `fence`.
    pub(super) fn after(fence: u64) -> Self {
        Self {
            locks: Arc::new(LockTable::after(fence)),
            #[cfg(feature = "queue")]
            jobs: Mutex::default(),
        }
    }

    #[cfg(feature = "queue")]
    pub(super) fn jobs(&self, namespace: &str) -> Arc<NamespaceJobs> {
        let mut jobs = self.jobs.lock();
        Arc::clone(jobs.entry(namespace.to_owned()).or_default())
    }

    #[cfg(feature = "queue")]
    pub(super) fn has_jobs(&self) -> bool {
        let jobs = self.jobs.lock();
        jobs.values().any(|jobs| jobs.has_jobs())
    }
}
