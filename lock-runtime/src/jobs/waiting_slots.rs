//! Notices when all slots of a worker wait for other jobs, which then cannot run there.

use std::collections::HashSet;
use std::convert::Infallible;
use std::future::pending;
use std::sync::{Arc, Weak};

use super::client::JobClient;
use crate::context::warnings::FunctionWarning;
use crate::hold::ambient::Ambient;
use crate::key::Key;
use crate::sync::Mutex;
use crate::telemetry::stuck::{self, LONG_WAIT};

#[derive(Clone)]
pub(super) struct RunningJob {
    pub(super) key: Key,
    pub(super) function: &'static str,
    pub(super) worker: Arc<WaitingSlots>,
}

pub(super) struct WaitingSlots {
    pub(super) concurrency: usize,
    /// For each long `Queue::wait`, the key of the job that waits. It dies with the wait.
    pub(super) keys: Mutex<Vec<Weak<Key>>>,
}

/// Poll this during a `Queue::wait`.
pub(super) async fn watch(client: &JobClient) -> Infallible {
    let running = Ambient::read(|ambient| ambient.job.as_ref()?.downcast_ref().cloned());
    let Some(RunningJob { key, function, worker }) = running else {
        return pending().await;
    };
    client.background.sleep(LONG_WAIT).await;
    let key = Arc::new(key);
    let context = &client.context;
    let now = client.background.clock.now();
    if worker.add(&key) >= worker.concurrency
        && context.warnings.admit_for(FunctionWarning::AllSlotsWait, function, now)
    {
        stuck::all_slots_wait(&key, context.settings.redact_keys, function);
    }
    pending().await
}

impl WaitingSlots {
    /// Returns how many jobs wait. Running jobs have different keys, but one may wait several
    /// times.
    fn add(&self, key: &Arc<Key>) -> usize {
        let mut keys = self.keys.lock();
        keys.retain(|key| key.strong_count() > 0);
        keys.push(Arc::downgrade(key));
        keys.iter().filter_map(Weak::upgrade).collect::<HashSet<_>>().len()
    }
}
