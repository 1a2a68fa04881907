//! `EtcdStore`: each lock is a key whose value is the owner token, with an etcd lease of its own.

use std::collections::HashMap;
use std::fmt;
use std::hash::{BuildHasher, RandomState};
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use etcd_client::{
    Client, Compare, CompareOp, ConnectOptions, Error, KeyValue, LeaseGrantOptions, PutOptions, ResponseHeader, Txn,
    TxnOp, TxnOpResponse, TxnResponse, WatchFilterType, WatchOptions,
};
use lock_runtime::Fence;
use lock_runtime::store::{LockRecord, LockStore, Ownership, StoreError};
use tokio::time::timeout;

use crate::check::check_members;
use crate::error::{classify, says, was_rejected};
use crate::members::Members;

const REVOKE_TIMEOUT: Duration = Duration::from_secs(10);
/// A lease's id is random but for its *label*: the requested ttl in seconds, and the low bits of
/// the Raft term. A lease is kept alive only while its label is current, and is otherwise replaced.
///
/// - etcd may grant more than was requested, so its own record does not show a change of the ttl.
/// - A leader that was paused can revoke the leases that have expired in its view, although its
///   successor has renewed them (seen on 3.5.16 and 3.5.30). It does not know those of later terms.
const LABEL_MASK: i64 = 0xFF_FFFF;
/// The part of the label that holds the ttl. A lease with a longer one is always replaced.
const TTL_MASK: i64 = 0xFFFF;

/// Locks in an etcd cluster, for
/// [`LockManagerBuilder::store`](lock_runtime::LockManagerBuilder::store). Cheap to clone.
///
/// Its connections run on the runtime of its first request, so leave that request to the manager.
#[derive(Clone)]
pub struct EtcdStore {
    members: Arc<Members>,
    /// The Raft term of the last reply.
    term: Arc<AtomicU64>,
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
    /// If an endpoint is malformed, the login is rejected, the members belong to different
    /// clusters, or none replies within 5 s. A single member that does not reply causes a warning.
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
        // These clients belong to the caller's runtime, so they are not kept.
        let each_member = |endpoint| Members::new(std::slice::from_ref(endpoint), options.clone());
        let term = check_members(endpoints.iter().map(each_member)).await?;
        Ok(Self::new(Members::new(&endpoints, options), term))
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
    /// If the login is rejected, or no member replies within 5 s.
    pub async fn from_client(client: Client) -> Result<Self, StoreError> {
        let term = check_members([Members::of_client(&client)]).await?;
        Ok(Self::new(Members::of_client(&client), term))
    }

    fn new(members: Members, term: u64) -> Self {
        Self {
            members: Arc::new(members),
            term: Arc::new(term.into()),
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
                    Err(error) if !says(&error, "lease not found") => Err(error),
                    _ => Ok(()),
                }
            });
            // If this fails, the lease expires.
            drop(timeout(REVOKE_TIMEOUT, revoke).await);
        });
    }

    fn watched(&self) -> MutexGuard<'_, HashMap<String, usize>> {
        self.watched.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Reads a key, and returns the Raft term too. The read is linearizable, so a member that is
    /// cut off does not answer it.
    async fn get(&self, key: &str) -> Result<(Option<KeyValue>, u64), StoreError> {
        let get = |mut client: Client| async move { client.get(key, None).await };
        let mut reply = self.members.send(get).await?;
        Ok((reply.take_kvs().pop(), self.record_term(reply.header())))
    }

    fn record_term(&self, header: Option<&ResponseHeader>) -> u64 {
        let term = header.map_or(0, ResponseHeader::raft_term);
        self.term.store(term, Ordering::Relaxed);
        term
    }

    /// Writes the key with a new lease if `condition` holds. Returns the key as it is afterwards,
    /// and whether it has that lease.
    async fn put_if(
        &self,
        condition: Compare,
        key: &str,
        token: &str,
        ttl: Duration,
    ) -> Result<(Option<KeyValue>, bool), StoreError> {
        let grant = |mut client: Client| async move {
            // Each `RandomState` has its own keys, which come from the operating system.
            let random = (RandomState::new().hash_one(()) >> 1).cast_signed();
            let id = random & !LABEL_MASK | label(self.term.load(Ordering::Relaxed), ttl);
            client
                .lease_grant(seconds(ttl), Some(LeaseGrantOptions::new().with_id(id)))
                .await
        };
        let granted = self.members.send(grant).await?;
        self.record_term(granted.header());
        let lease = granted.id();
        let put = TxnOp::put(key, token, Some(PutOptions::new().with_lease(lease)));
        let write = &Txn::new()
            .when([condition])
            .and_then([put, read(key)])
            .or_else([read(key)]);
        let copies = &AtomicU32::new(0);
        let send = |mut client: Client| async move {
            copies.fetch_add(1, Ordering::Relaxed);
            match client.txn(write.clone()).await {
                // The lease has expired on the way, so the caller starts again.
                Err(error) if says(&error, "lease not found") => Ok(None),
                reply => reply.map(|reply| value_read(&reply)),
            }
        };
        let held = self.members.send(send).await?;
        let is_written = held.as_ref().is_some_and(|held| held.lease() == lease);
        // Another copy of the write may still use the lease, and a repeated call would rely on it.
        if !is_written && copies.load(Ordering::Relaxed) == 1 {
            self.revoke(lease);
        }
        Ok((held, is_written))
    }

    /// Moves a key to a new lease. Returns false if the key has changed since it was read.
    async fn replace_lease(&self, held: &KeyValue, key: &str, token: &str, ttl: Duration) -> Result<bool, StoreError> {
        // The new lease starts before the write. So a late write must fail, or it would replace a
        // lease that ends later.
        let is_unchanged = Compare::mod_revision(key, CompareOp::Equal, held.mod_revision());
        let (_, is_replaced) = self.put_if(is_unchanged, key, token, ttl).await?;
        if is_replaced {
            self.revoke(held.lease());
        }
        Ok(is_replaced)
    }

    /// Returns false if the lease has ended. This writes nothing, and if it arrives late, it only
    /// extends the lock.
    async fn keep_alive(&self, lease: i64) -> Result<bool, StoreError> {
        let keep_alive = |mut client: Client| async move {
            match client.lease_keep_alive(lease).await {
                Err(Error::LeaseKeepAliveError(text)) if text == "lease not found" => Ok(false),
                reply => reply.map(|_| true),
            }
        };
        self.members.send(keep_alive).await
    }
}

impl LockStore for EtcdStore {
    async fn try_acquire(&self, key: &str, token: &str, ttl: Duration) -> Result<Option<Fence>, StoreError> {
        let is_other = |held: &KeyValue| held.value() != token.as_bytes();
        // A waiter reads first, so that its polls write nothing.
        if self.watched().contains_key(key) && self.get(key).await?.0.as_ref().is_some_and(is_other) {
            return Ok(None);
        }
        loop {
            let is_free = Compare::create_revision(key, CompareOp::Equal, 0);
            if let (Some(held), _) = self.put_if(is_free, key, token, ttl).await? {
                // A new lease does not change this revision.
                return Ok((!is_other(&held)).then(|| Fence::new(held.create_revision().unsigned_abs())));
            }
        }
    }

    async fn renew(&self, key: &str, token: &str, ttl: Duration) -> Result<Ownership, StoreError> {
        let mut kept_alive = None;
        loop {
            let (found, term) = self.get(key).await?;
            let Some(held) = found.as_ref().filter(|held| held.value() == token.as_bytes()) else {
                return Ok(found.map_or(Ownership::Missing, |_| Ownership::Taken));
            };
            let lease = held.lease();
            if seconds(ttl) >= TTL_MASK || lease & LABEL_MASK != label(term, ttl) {
                if self.replace_lease(held, key, token, ttl).await? {
                    return Ok(Ownership::Held);
                }
            } else if kept_alive == Some(lease) {
                // Only this second read shows that the leader of the lease's term has renewed it.
                return Ok(Ownership::Held);
            } else {
                kept_alive = self.keep_alive(lease).await?.then_some(lease);
            }
        }
    }

    async fn release(&self, key: &str, token: &str) -> Result<Ownership, StoreError> {
        let is_held = Compare::value(key, CompareOp::Equal, token);
        let delete = Txn::new()
            .when([is_held])
            .and_then([read(key), TxnOp::delete(key, None)]);
        // The copies of this request that may have deleted the key without saying so.
        let (delete, unanswered) = (&delete.or_else([read(key)]), &AtomicU32::new(0));
        let send = |mut client: Client| async move {
            unanswered.fetch_add(1, Ordering::Relaxed);
            let reply = client.txn(delete.clone()).await;
            if reply.as_ref().err().is_none_or(was_rejected) {
                unanswered.fetch_sub(1, Ordering::Relaxed);
            }
            match value_read(&reply?) {
                Some(held) if held.value() == token.as_bytes() => {
                    self.revoke(held.lease());
                    Ok(Ownership::Held)
                }
                _ if unanswered.load(Ordering::Relaxed) > 0 => Err(Error::Internal(
                    "a reply was lost, so it is unknown whether this caller held the lock until now".to_owned(),
                )),
                Some(_) => Ok(Ownership::Taken),
                None => Ok(Ownership::Missing),
            }
        };
        self.members.send(send).await
    }

    async fn inspect(&self, key: &str) -> Result<Option<LockRecord>, StoreError> {
        let (Some(held), _) = self.get(key).await? else {
            return Ok(None);
        };
        let lease = held.lease();
        let time_to_live = |mut client: Client| async move { client.lease_time_to_live(lease, None).await };
        // It is negative if the lease has just ended, or the key has none.
        let seconds = self.members.send(time_to_live).await?.ttl();
        let remaining = Duration::from_secs(seconds.try_into().unwrap_or(0));
        Ok(Some(LockRecord::new(String::from_utf8_lossy(held.value()), remaining)))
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
        while let Some(reply) = events.message().await.map_err(classify)? {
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

/// Rounds up, because a lock must not expire early.
fn seconds(ttl: Duration) -> i64 {
    i64::try_from(ttl.as_millis().div_ceil(1_000)).unwrap_or(i64::MAX)
}

fn label(term: u64, ttl: Duration) -> i64 {
    (term.cast_signed() << TTL_MASK.count_ones() | seconds(ttl).min(TTL_MASK)) & LABEL_MASK
}

fn read(key: &str) -> TxnOp {
    TxnOp::get(key, None)
}

/// Returns what the `read` of a transaction has found.
fn value_read(reply: &TxnResponse) -> Option<KeyValue> {
    reply.op_responses().into_iter().find_map(|reply| match reply {
        TxnOpResponse::Get(mut found) => found.take_kvs().pop(),
        _ => None,
    })
}
