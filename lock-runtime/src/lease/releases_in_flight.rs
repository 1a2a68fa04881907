//! Tracks the releases that are in flight, by key.
//!
//! An acquire can overtake a release, for example on another connection. It is then refused by a
//! lock that this manager is already releasing, so it waits for that release and tries again.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio_util::sync::CancellationToken;

use crate::key::Keys;
use crate::sync::Mutex;

#[derive(Default)]
pub(crate) struct ReleasesInFlight(Mutex<State>);

#[derive(Default)]
struct State {
    /// Each token is cancelled when its release has ended.
    by_name: BTreeMap<String, BTreeMap<u64, CancellationToken>>,
    last_id: u64,
}

/// The release counts as ended when this guard is dropped.
pub(super) struct ReleaseInFlight {
    releases: Arc<ReleasesInFlight>,
    keys: Keys,
    id: u64,
    ended: CancellationToken,
}

impl ReleasesInFlight {
    pub(super) fn begin(self: &Arc<Self>, keys: &Keys) -> ReleaseInFlight {
        let (mut state, ended) = (self.0.lock(), CancellationToken::new());
        state.last_id += 1;
        let id = state.last_id;
        for key in keys.all() {
            let of_key = state.by_name.entry(key.name().to_owned()).or_default();
            of_key.insert(id, ended.clone());
        }
        ReleaseInFlight {
            releases: Arc::clone(self),
            keys: keys.clone(),
            id,
            ended,
        }
    }

    /// Returns a token for each release in flight for any of `keys`. A token is cancelled when its
    /// release ends.
    pub(crate) fn of(&self, keys: &Keys) -> Vec<CancellationToken> {
        let state = self.0.lock();
        let of_keys = keys.all().iter().filter_map(|key| state.by_name.get(key.name()));
        of_keys.flat_map(BTreeMap::values).cloned().collect()
    }
}

impl Drop for ReleaseInFlight {
    fn drop(&mut self) {
        let mut state = self.releases.0.lock();
        for key in self.keys.all() {
            if let Some(of_key) = state.by_name.get_mut(key.name()) {
                of_key.remove(&self.id);
                if of_key.is_empty() {
                    state.by_name.remove(key.name());
                }
            }
        }
        drop(state);
        self.ended.cancel();
    }
}
