//! The optional features of a backend. Callers check them before sending a request.

#[cfg(feature = "queue")]
use std::any::Any;
use std::sync::Arc;
use std::time::Duration;

#[cfg(feature = "once")]
use super::ResultBackend;
use super::release_retries::ReleaseRetries;
use super::{Admin, RecordBackend};
use crate::error::LockError;
use crate::key::{Key, Keys};

pub(crate) const RENEWAL_WINDOW: Duration = Duration::from_millis(40);
const ALL_BUT_REDLOCK: &str = "a `postgres://`, `memory://` or `redis://` URL (Sentinel and Cluster also work, but \
    Redlock does not)";

#[derive(Default)]
pub(crate) struct Capabilities {
    pub(crate) admin: Option<Arc<dyn Admin>>,
    #[cfg(feature = "once")]
    pub(crate) results: Option<Arc<dyn ResultBackend>>,
    /// One of the types in `job_backends.rs`, which says why this is no `dyn JobBackend`.
    #[cfg(feature = "queue")]
    pub(crate) jobs: Option<Arc<dyn Any + Send + Sync>>,
    pub(crate) records: Option<Arc<dyn RecordBackend>>,
    /// True if a lock can have several holders.
    pub(crate) has_shared_holders: bool,
    /// True if locks and jobs can be used in the application's database transactions.
    pub(crate) has_transactions: bool,
    /// True if a lease is limited to one key, because fencing tokens are not ordered across keys.
    pub(crate) has_single_keys_only: bool,
    /// The maximum number of keys in one call. `None` means no limit.
    pub(crate) max_keys: Option<usize>,
    /// True if the server keeps waiters in order. Otherwise they poll and listen for releases.
    pub(crate) has_wait_queues: bool,
    /// True if the backend does no I/O, so its futures are ready on the first poll.
    pub(crate) is_in_process: bool,
    /// Overrides [`RENEWAL_WINDOW`]: how early a renewal may be sent to join a batch.
    pub(crate) long_renewal_window: Option<Duration>,
    /// Retries failed releases in the background. A shutdown waits for these retries.
    ///
    /// The backend also gets its background runtime through this field: [`ReleaseRetries::start`]
    /// stores the runtime in a reference that the backend shares.
    pub(crate) releases: ReleaseRetries,
}

impl Capabilities {
    pub(crate) fn renewal_window(&self) -> Duration {
        self.long_renewal_window.unwrap_or(RENEWAL_WINDOW)
    }

    pub(crate) fn admin(&self, key: Option<&Key>) -> Result<&Arc<dyn Admin>, LockError> {
        require(self.admin.as_ref(), key, "`inspect`, `holders` and `force_release`")
    }

    #[cfg(feature = "once")]
    pub(crate) fn results(&self, key: &Key) -> Result<&Arc<dyn ResultBackend>, LockError> {
        require(self.results.as_ref(), Some(key), "`once`")
    }

    pub(crate) fn schedules(&self, key: &Key) -> Result<&Arc<dyn RecordBackend>, LockError> {
        require(self.records.as_ref(), Some(key), "`every` or `cron`")
    }

    pub(crate) fn require_shared_holders(&self, key: &Key) -> Result<(), LockError> {
        let holders = self.has_shared_holders.then_some(());
        require(holders, Some(key), "`shared` or `permits`")
    }

    pub(crate) fn check_key_count(&self, keys: &Keys) -> Result<(), LockError> {
        if self.has_single_keys_only && keys.are_several() {
            let backends = "a single key, or a store with one fencing token counter for all keys (see \
                `LockStore::orders_fences_across_keys`)";
            return Err(LockError::unsupported(
                Some(keys.first()),
                "several keys in one call",
                backends,
            ));
        }
        let count = keys.all().len();
        if let Some(max) = self.max_keys.filter(|max| count > *max) {
            let reason = format!(
                "the call has {count} keys, but this backend allows at most {max} per call; use fewer, coarser-grained \
                 keys"
            );
            return Err(LockError::invalid_option(Some(keys.first()), "keys", reason));
        }
        Ok(())
    }

    pub(crate) fn require_transactions(&self, key: &Key) -> Result<(), LockError> {
        if !self.has_transactions {
            let backends = "a `LockManager` connected to the transaction's PostgreSQL database";
            return Err(LockError::unsupported(
                Some(key),
                "tied transactions or `PreparedJob`",
                backends,
            ));
        }
        Ok(())
    }
}

pub(super) fn require<T>(part: Option<T>, key: Option<&Key>, option: &'static str) -> Result<T, LockError> {
    part.ok_or_else(|| LockError::unsupported(key, option, ALL_BUT_REDLOCK))
}
