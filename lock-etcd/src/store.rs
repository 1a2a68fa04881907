//! `EtcdStore`: each lock is a key whose value is the owner token, with an etcd lease of its own.

use std::collections::HashMap;
use std::fmt;
use std::hash::{BuildHasher, RandomState};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use etcd_client::{
    Client, Compare, CompareOp, ConnectOptions, Error, KeyValue, LeaseGrantOptions, PutOptions, Txn, TxnOp,
    TxnOpResponse, TxnResponse, WatchFilterType, WatchOptions,
};
use lock_runtime::Fence;
use lock_runtime::store::{LockRecord, LockStore, Ownership, StoreError};
use tokio::time::timeout;

use crate::members::Members;

/// The limit for connecting, and for revoking a lease in the background.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The bits of a lease's id that hold the requested ttl in seconds, unless it is too long. etcd may
/// grant more than was requested, so its own record does not tell whether a renewal wants another
/// ttl.
const TTL_BITS: i64 = 0xFFFF;

/// Locks in an etcd cluster, for
/// [`LockManagerBuilder::store`](lock_runtime::LockManagerBuilder::store). Cheap to clone.
#[derive(Clone)]
pub struct EtcdStore {
    members: Arc<Members>,
    /// How many calls of `released` wait for each key. Such a key is probably held.
    watched: Arc<Mutex<HashMap<String, usize>>>,
}

impl EtcdStore {
    /// Connects to a cluster. List the URL of each member, such as `http://etcd-1:2379`, so that
    /// the store can leave one that fails.
    ///
    /// `options` has the user, the password and the TLS settings. The store sets those for
    /// keep-alive, the connect timeout, the refresh of tokens and `require_leader` itself.
    ///
    /// ```no_run
    /// # async fn example(password: &str) -> Result<(), Box<dyn std::error::Error>> {
    /// use lock_etcd::{EtcdStore, etcd_client::ConnectOptions};
    ///
    /// let options = ConnectOptions::new().with_user("shop", password);
    /// let store = EtcdStore::connect(["http://etcd-1:2379", "http://etcd-2:2379"], Some(options)).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// If an endpoint is malformed, the login is rejected, or no member replies within 10 s.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe.
    pub async fn connect(
        endpoints: impl IntoIterator<Item = impl Into<String>>,
        options: Option<ConnectOptions>,
    ) -> Result<Self, StoreError> {
        let endpoints: Vec<_> = endpoints.into_iter().map(Into::into).collect();
        let options = options.unwrap_or_default();
        // A typo in an endpoint must not wait for a failover to show.
        if let Some(index) = endpoints.iter().position(|endpoint| !is_endpoint(endpoint)) {
            let advice = "write `http://host:2379` or `https://host:2379`, one for each member, without a user";
            return Err(StoreError::permanent(format!(
                "etcd endpoint {} is malformed; {advice}",
                index + 1
            )));
        }
        // These clients belong to the caller's runtime, so they are not kept.
        check_server(&Members::new(&endpoints, options.clone())).await?;
        Ok(Self::new(Members::new(&endpoints, options)))
    }

    /// Uses the application's client. Prefer [`connect`](Self::connect): this client's requests
    /// wait if its runtime is blocked, and some go to a member that is down.
    ///
    /// Create the client with `with_require_leader(true)`, `with_keep_alive`,
    /// `with_connect_timeout` and, if it has a user, `with_auto_token_refresh(true)`.
    ///
    /// ```no_run
    /// # async fn example(client: lock_etcd::etcd_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let store = lock_etcd::EtcdStore::from_client(client).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// If the login is rejected, or no member replies within 10 s.
    pub async fn from_client(client: Client) -> Result<Self, StoreError> {
        let members = Members::of_client(&client);
        check_server(&members).await?;
        Ok(Self::new(members))
    }

    fn new(members: Members) -> Self {
        Self {
            members: Arc::new(members),
            watched: Arc::default(),
        }
    }

    /// Revokes a lease that has no key any more. Otherwise etcd would have to expire it, which it
    /// does for at most 1,000 leases a second.
    fn revoke(&self, lease: i64) {
        let members = Arc::clone(&self.members);
        tokio::spawn(async move {
            let revoke = members.send(|mut client| async move {
                match client.lease_revoke(lease).await {
                    Err(error) if !is_lease_missing(&error) => Err(error),
                    _ => Ok(()),
                }
            });
            // If this fails, the lease expires.
            drop(timeout(TIMEOUT, revoke).await);
        });
    }

    fn watched(&self) -> MutexGuard<'_, HashMap<String, usize>> {
        self.watched.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn renew_with(&self, mut client: Client, key: &str, token: &str, ttl: Duration) -> Result<Ownership, Error> {
        loop {
            let found = get(&mut client, key).await?;
            let Some(held) = found.as_ref().filter(|held| held.value() == token.as_bytes()) else {
                return Ok(found.map_or(Ownership::Missing, |_| Ownership::Taken));
            };
            if seconds(ttl) < TTL_BITS && held.lease() & TTL_BITS == seconds(ttl) {
                // This writes nothing, and if it arrives late, it only extends the lock.
                return match client.lease_keep_alive(held.lease()).await {
                    Ok(_) => Ok(Ownership::Held),
                    // Either the lock has just ended, or it has moved to another lease.
                    Err(Error::LeaseKeepAliveError(text)) if text == "lease not found" => continue,
                    Err(error) => Err(error),
                };
            }
            // The new lease starts before the write. So a late write must fail, or it would replace
            // a lease that ends later.
            let lease = grant(&mut client, ttl).await?;
            let is_unchanged = Compare::mod_revision(key, CompareOp::Equal, held.mod_revision());
            let write = Txn::new().when([is_unchanged]).and_then([put(key, token, lease)]);
            if client.txn(write).await?.succeeded() {
                self.revoke(held.lease());
                return Ok(Ownership::Held);
            }
            self.revoke(lease);
        }
    }
}

impl LockStore for EtcdStore {
    async fn try_acquire(&self, key: &str, token: &str, ttl: Duration) -> Result<Option<Fence>, StoreError> {
        let members = &self.members;
        // A waiter reads first, so that its polls write nothing.
        if self.watched().contains_key(key)
            && let Some(held) = members
                .send(|mut client| async move { get(&mut client, key).await })
                .await?
        {
            return Ok(fence_of(&held, token));
        }
        let lease = members
            .send(|mut client| async move { grant(&mut client, ttl).await })
            .await?;
        let is_free = Compare::create_revision(key, CompareOp::Equal, 0);
        let write = Txn::new().when([is_free]).and_then([put(key, token, lease), read(key)]);
        let write = &write.or_else([read(key)]);
        let reply = members.send(|mut client| async move { client.txn(write.clone()).await });
        let held = reply.await.map(|reply| value_read(&reply));
        // etcd can apply a write and then report that its quota is full.
        let is_unused = match &held {
            Ok(held) => held.as_ref().is_none_or(|held| held.lease() != lease),
            Err(error) => error.is_permanent(),
        };
        if is_unused {
            self.revoke(lease);
        }
        Ok(held?.and_then(|held| fence_of(&held, token)))
    }

    async fn renew(&self, key: &str, token: &str, ttl: Duration) -> Result<Ownership, StoreError> {
        // One member gets all requests, so the leader that has confirmed the read renews the lease.
        self.members
            .send(|client| self.renew_with(client, key, token, ttl))
            .await
    }

    async fn release(&self, key: &str, token: &str) -> Result<Ownership, StoreError> {
        let is_held = Compare::value(key, CompareOp::Equal, token);
        let delete = Txn::new()
            .when([is_held])
            .and_then([read(key), TxnOp::delete(key, None)]);
        let (delete, attempts) = (delete.or_else([read(key)]), AtomicU32::new(0));
        let send = |mut client: Client| {
            attempts.fetch_add(1, Ordering::Relaxed);
            let delete = delete.clone();
            async move { client.txn(delete).await }
        };
        match value_read(&self.members.send(send).await?) {
            Some(held) if held.value() == token.as_bytes() => {
                self.revoke(held.lease());
                Ok(Ownership::Held)
            }
            _ if attempts.into_inner() > 1 => Err(StoreError::new(
                "the lock is released, but an etcd member did not reply, so it is unknown whether it was still held",
            )),
            Some(_) => Ok(Ownership::Taken),
            None => Ok(Ownership::Missing),
        }
    }

    async fn inspect(&self, key: &str) -> Result<Option<LockRecord>, StoreError> {
        let inspect = |mut client: Client| async move {
            let Some(held) = get(&mut client, key).await? else {
                return Ok(None);
            };
            // It is negative if the lease has just ended, or the key has none.
            let seconds = client.lease_time_to_live(held.lease(), None).await?.ttl();
            let remaining = Duration::from_secs(seconds.try_into().unwrap_or(0));
            Ok(Some(LockRecord::new(String::from_utf8_lossy(held.value()), remaining)))
        };
        self.members.send(inspect).await
    }

    async fn released(&self, key: &str) -> Result<(), StoreError> {
        let _watching = Watching::begin(self, key);
        let watch = |mut client: Client| async move {
            let found = client.get(key, None).await?;
            let Some(header) = found.header().filter(|_| !found.kvs().is_empty()) else {
                return Ok(None);
            };
            let deletions = WatchOptions::new().with_filters([WatchFilterType::NoPut]);
            let since_the_read = deletions.with_start_revision(header.revision() + 1);
            client.watch(key, Some(since_the_read)).await.map(Some)
        };
        let Some(mut events) = self.members.send(watch).await? else {
            return Ok(());
        };
        while let Some(reply) = events.message().await.map_err(crate::error::classify)? {
            if reply.canceled() {
                return Err(StoreError::new(format!(
                    "etcd has ended the watch: {}",
                    reply.cancel_reason()
                )));
            }
            if !reply.events().is_empty() {
                return Ok(());
            }
        }
        Err(StoreError::new("etcd has ended the watch"))
    }

    fn orders_fences_across_keys(&self) -> bool {
        true
    }
}

impl fmt::Debug for EtcdStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EtcdStore").finish_non_exhaustive()
    }
}

/// Counts a key as watched until it is dropped.
struct Watching<'a>(&'a EtcdStore, &'a str);

impl<'a> Watching<'a> {
    fn begin(store: &'a EtcdStore, key: &'a str) -> Self {
        *store.watched().entry(key.to_owned()).or_default() += 1;
        Self(store, key)
    }
}

impl Drop for Watching<'_> {
    fn drop(&mut self) {
        let mut watched = self.0.watched();
        match watched.get_mut(self.1) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(watched.remove(self.1)),
        }
    }
}

/// Checks the login, and warns of a version in which a leader that was paused revokes live leases
/// (etcd issue 15247).
async fn check_server(members: &Members) -> Result<(), StoreError> {
    let status = members.send(|mut client| async move { client.status().await });
    let no_reply = |_| StoreError::new("no etcd member has replied; check the endpoints and the network");
    let status = timeout(TIMEOUT, status).await.map_err(no_reply)??;
    if revokes_live_leases(status.version()) {
        tracing::warn!(
            version = status.version(),
            "this etcd can revoke live leases after its leader has stalled, so two callers can hold a lock; upgrade to 3.4.31, 3.5.13 or newer"
        );
    }
    Ok(())
}

fn is_endpoint(text: &str) -> bool {
    let address = text
        .strip_prefix("http://")
        .or(text.strip_prefix("https://"))
        .unwrap_or(text);
    let is_host =
        |host: &str| !host.is_empty() && host.chars().all(|c| c.is_ascii_alphanumeric() || "-_.:[]".contains(c));
    let parts = address.trim_end_matches('/').rsplit_once(':');
    parts.is_some_and(|(host, port)| is_host(host) && port.parse::<u16>().is_ok())
}

fn revokes_live_leases(version: &str) -> bool {
    let numbers: Vec<u32> = version
        .split(['.', '-'])
        .map_while(|number| number.parse().ok())
        .collect();
    matches!(numbers[..], [3, ..4, ..] | [3, 4, ..31, ..] | [3, 5, ..13, ..])
}

/// Rounds up, because a lock must not expire early.
fn seconds(ttl: Duration) -> i64 {
    i64::try_from(ttl.as_millis().div_ceil(1_000)).unwrap_or(i64::MAX)
}

/// Creates a lease, and returns its id.
async fn grant(client: &mut Client, ttl: Duration) -> Result<i64, Error> {
    // Each `RandomState` has its own keys, which come from the operating system.
    let random = (RandomState::new().hash_one(()) >> 1).cast_signed();
    let options = LeaseGrantOptions::new().with_id(random & !TTL_BITS | seconds(ttl).min(TTL_BITS));
    Ok(client.lease_grant(seconds(ttl), Some(options)).await?.id())
}

fn is_lease_missing(error: &Error) -> bool {
    matches!(error, Error::GRpcStatus(status) if status.message().contains("lease not found"))
}

/// Reads a key. The read is linearizable, so a member that is cut off does not answer it.
async fn get(client: &mut Client, key: &str) -> Result<Option<KeyValue>, Error> {
    Ok(client.get(key, None).await?.take_kvs().pop())
}

fn read(key: &str) -> TxnOp {
    TxnOp::get(key, None)
}

fn put(key: &str, token: &str, lease: i64) -> TxnOp {
    TxnOp::put(key, token, Some(PutOptions::new().with_lease(lease)))
}

/// Returns what the `read` of a transaction has found.
fn value_read(reply: &TxnResponse) -> Option<KeyValue> {
    reply.op_responses().into_iter().find_map(|reply| match reply {
        TxnOpResponse::Get(mut found) => found.take_kvs().pop(),
        _ => None,
    })
}

/// Returns the fencing token if `token` is the holder. A renewal does not change this revision.
fn fence_of(held: &KeyValue, token: &str) -> Option<Fence> {
    (held.value() == token.as_bytes()).then(|| Fence::new(held.create_revision().unsigned_abs()))
}

#[cfg(test)]
mod tests {
    use super::revokes_live_leases;

    #[test]
    fn only_versions_before_the_fix_revoke_live_leases() {
        assert_eq!(["3.3.27", "3.4.30", "3.5.12"].map(revokes_live_leases), [true; 3]);
        assert_eq!(
            ["3.4.31", "3.5.13", "3.6.0-rc.1", ""].map(revokes_live_leases),
            [false; 4]
        );
    }
}
