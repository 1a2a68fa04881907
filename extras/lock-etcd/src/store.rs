//! `EtcdStore`: each lock is a key whose value is the owner token, with an etcd lease of its own.
//! Cached results and the records of schedules are keys with leases, too.

use std::collections::HashMap;
use std::fmt;
use std::hash::{BuildHasher, RandomState};
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use etcd_client::{
    Client, Compare, CompareOp, ConnectOptions, Error, GetOptions, KeyValue, LeaseGrantOptions, PutOptions,
    ResponseHeader, Txn, TxnOp, TxnOpResponse, TxnResponse, WatchFilterType, WatchOptions,
};
use futures_util::future::try_join_all;
use lock_runtime::Fence;
use lock_runtime::store::{LockRecord, LockStore, Ownership, Page, StoreError};
use tokio::time::timeout;

use crate::check::check_members;
use crate::error::{classify, says, was_rejected};
use crate::members::Members;

const REVOKE_TIMEOUT: Duration = Duration::from_secs(10);
const KEYS_PER_PAGE: i64 = 128;
/// Ends the key of a value. No lock has such a key, because this byte is not part of UTF-8. As a
/// suffix, it keeps the value within the permissions for its namespace.
const VALUE_SUFFIX: u8 = 0xFF;
/// The bits of a lease id that hold its *label*: the requested ttl in seconds, and the low bits of
/// the Raft term. The other bits are random. A renewal replaces the lease if the label is outdated:
///
/// - The ttl is needed to detect a changed ttl, because etcd may grant more than was requested.
/// - The term is needed because a paused former leader can revoke leases that its successor has
///   renewed (seen on 3.5.16 and 3.5.30). It cannot revoke leases that were created in a later
///   term.
const LABEL_MASK: i64 = 0xFF_FFFF;
/// The bits of the label that hold the ttl. If the ttl does not fit, each renewal replaces the
/// lease.
const TTL_MASK: i64 = 0xFFFF;

/// Locks in an etcd cluster, for
/// [`LockManagerBuilder::store`](lock_runtime::LockManagerBuilder::store). Cheap to clone.
///
/// Do not call the store's methods directly. Its connections run on the runtime that sends the
/// first request, which should be the manager's.
#[derive(Clone)]
pub struct EtcdStore {
    members: Arc<Members>,
    /// The Raft term of the last reply.
    term: Arc<AtomicU64>,
    /// The number of `released` calls that are watching each key. A watched key is probably held.
    watched: Arc<Mutex<HashMap<String, usize>>>,
}

impl EtcdStore {
    /// Connects to a cluster. List the URL of each member, such as `http://etcd-1:2379`, so that
    /// the store can fail over to another member.
    ///
    /// Use `options` for the user, the password and TLS. The store overrides the options for
    /// keep-alive, the connect timeout, token refresh and `require_leader`.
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
        // Check with temporary clients, because a client is bound to the runtime that creates it.
        let each_member = |endpoint| Members::new(std::slice::from_ref(endpoint), options.clone());
        let term = check_members(endpoints.iter().map(each_member)).await?;
        Ok(Self::new(Members::new(&endpoints, options), term))
    }

    /// Uses the application's client. Prefer [`connect`](Self::connect): a shared client stalls if
    /// the application's runtime is blocked, and sends some requests to members that are down.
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

    async fn revoke(&self, lease: i64) -> Result<(), StoreError> {
        let revoke = |mut client: Client| async move {
            match client.lease_revoke(lease).await {
                Err(error) if !says(&error, "lease not found") => Err(error),
                _ => Ok(()),
            }
        };
        self.members.send(revoke).await
    }

    /// Unused leases could otherwise pile up, because etcd expires at most 1,000 leases per second.
    fn revoke_in_background(&self, lease: i64) {
        let store = self.clone();
        // Errors can be ignored, because the lease eventually expires.
        tokio::spawn(async move { drop(timeout(REVOKE_TIMEOUT, store.revoke(lease)).await) });
    }

    fn watched(&self) -> MutexGuard<'_, HashMap<String, usize>> {
        self.watched.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns a key and the current Raft term. The read is linearizable, so a partitioned member
    /// cannot return stale data.
    async fn find(&self, key: &[u8]) -> Result<(Option<KeyValue>, u64), StoreError> {
        let get = |mut client: Client| async move { client.get(key, None).await };
        let mut reply = self.members.send(get).await?;
        Ok((reply.take_kvs().pop(), self.record_term(reply.header())))
    }

    fn record_term(&self, header: Option<&ResponseHeader>) -> u64 {
        let term = header.map_or(0, ResponseHeader::raft_term);
        self.term.store(term, Ordering::Relaxed);
        term
    }

    /// Writes the key with a new lease if `condition` holds. Also returns the key's new state.
    async fn put_if(
        &self,
        condition: Compare,
        key: &[u8],
        value: &str,
        ttl: Duration,
    ) -> Result<(Option<KeyValue>, Put), StoreError> {
        let grant = |mut client: Client| async move {
            // `RandomState` provides random bits without an extra dependency.
            let random = (RandomState::new().hash_one(()) >> 1).cast_signed();
            let id = random & !LABEL_MASK | label(self.term.load(Ordering::Relaxed), ttl);
            client
                .lease_grant(seconds(ttl), Some(LeaseGrantOptions::new().with_id(id)))
                .await
        };
        let granted = self.members.send(grant).await?;
        self.record_term(granted.header());
        let lease = granted.id();
        let put = TxnOp::put(key, value, Some(PutOptions::new().with_lease(lease)));
        let write = &Txn::new()
            .when([condition])
            .and_then([put, read(key)])
            .or_else([read(key)]);
        let copies = &AtomicU32::new(0);
        let send = |mut client: Client| async move {
            copies.fetch_add(1, Ordering::Relaxed);
            match client.txn(write.clone()).await {
                // The lease expired before the write arrived. `None` makes the caller retry.
                Err(error) if says(&error, "lease not found") => Ok(None),
                reply => reply.map(|reply| value_read(&reply)),
            }
        };
        let held = self.members.send(send).await?;
        let put = if held.as_ref().is_some_and(|held| held.lease() == lease) {
            Put::Written
        } else if copies.load(Ordering::Relaxed) == 1 {
            self.revoke_in_background(lease);
            Put::Refused
        } else {
            Put::Undecided { lease }
        };
        Ok((held, put))
    }

    /// Writes a key again, with a new lease. Returns false if the key has changed since it was
    /// read.
    async fn rewrite(&self, held: &KeyValue, value: &str, ttl: Duration) -> Result<bool, StoreError> {
        // Write only if the key is unchanged. Otherwise a delayed write could replace a newer lease
        // with one that expires sooner.
        let is_unchanged = Compare::mod_revision(held.key(), CompareOp::Equal, held.mod_revision());
        let is_replaced = self.put_if(is_unchanged, held.key(), value, ttl).await?.1 == Put::Written;
        if is_replaced {
            self.revoke_in_background(held.lease());
        }
        Ok(is_replaced)
    }

    /// Deletes a key. Returns false if it has changed since it was read.
    async fn delete(&self, found: &KeyValue) -> Result<bool, StoreError> {
        let is_unchanged = Compare::mod_revision(found.key(), CompareOp::Equal, found.mod_revision());
        let delete = &Txn::new()
            .when([is_unchanged])
            .and_then([TxnOp::delete(found.key(), None)]);
        let send = |mut client: Client| async move { client.txn(delete.clone()).await };
        let is_deleted = self.members.send(send).await?.succeeded();
        // Every write takes a new lease, so this one has no key in either case.
        self.revoke_in_background(found.lease());
        Ok(is_deleted)
    }

    /// Extends a lease, and returns false if it has ended. A delayed request is harmless, because
    /// it can only extend the lock.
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
        // If the key is probably held, read it first, so that polling waiters cause no writes.
        if self.watched().contains_key(key) && self.find(key.as_bytes()).await?.0.as_ref().is_some_and(is_other) {
            return Ok(None);
        }
        loop {
            let is_free = Compare::create_revision(key, CompareOp::Equal, 0);
            let (held, put) = self.put_if(is_free, key.as_bytes(), token, ttl).await?;
            // Nobody would release a lock that another copy takes. If the revocation fails and
            // arrives late, it frees nobody's lock, because the manager retries with a new token.
            if let Put::Undecided { lease } = put {
                self.revoke(lease).await?;
            }
            if let Some(held) = held {
                // The fencing token is `create_revision`, which stays the same across renewals.
                return Ok((!is_other(&held)).then(|| Fence::new(held.create_revision().unsigned_abs())));
            }
        }
    }

    async fn renew(&self, key: &str, token: &str, ttl: Duration) -> Result<Ownership, StoreError> {
        let mut kept_alive = None;
        loop {
            let (found, term) = self.find(key.as_bytes()).await?;
            let Some(held) = found.as_ref().filter(|held| held.value() == token.as_bytes()) else {
                return Ok(found.map_or(Ownership::Missing, |_| Ownership::Taken));
            };
            let lease = held.lease();
            if seconds(ttl) >= TTL_MASK || lease & LABEL_MASK != label(term, ttl) {
                if self.rewrite(held, token, ttl).await? {
                    return Ok(Ownership::Held);
                }
            } else if kept_alive == Some(lease) {
                // The read after the keep-alive shows the same Raft term, so the current leader has
                // confirmed the renewal.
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
        // `unanswered` counts the copies of this request that got no reply, and so may have deleted
        // the key.
        let (delete, unanswered) = (&delete.or_else([read(key)]), &AtomicU32::new(0));
        let send = |mut client: Client| async move {
            unanswered.fetch_add(1, Ordering::Relaxed);
            let reply = client.txn(delete.clone()).await;
            if reply.as_ref().err().is_none_or(was_rejected) {
                unanswered.fetch_sub(1, Ordering::Relaxed);
            }
            match value_read(&reply?) {
                Some(held) if held.value() == token.as_bytes() => {
                    self.revoke_in_background(held.lease());
                    Ok(Ownership::Held)
                }
                _ if unanswered.load(Ordering::Relaxed) > 0 => Err(Error::Internal(
                    "etcd's reply to the release request was lost or delayed".to_owned(),
                )),
                Some(_) => Ok(Ownership::Taken),
                None => Ok(Ownership::Missing),
            }
        };
        self.members.send(send).await
    }

    async fn inspect(&self, key: &str) -> Result<Option<LockRecord>, StoreError> {
        let (Some(held), _) = self.find(key.as_bytes()).await? else {
            return Ok(None);
        };
        let lease = held.lease();
        let time_to_live = |mut client: Client| async move { client.lease_time_to_live(lease, None).await };
        // etcd returns a negative ttl if the lease has just ended, or if the key has no lease.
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
                return Err(StoreError::retryable(format!(
                    "etcd cancelled the watch on the lock's key: {}",
                    reply.cancel_reason()
                )));
            }
            if !reply.events().is_empty() {
                return Ok(());
            }
        }
        Err(StoreError::new("etcd closed the watch on the lock's key"))
    }

    async fn get(&self, key: &str) -> Result<Option<String>, StoreError> {
        let (found, _) = self.find(&value_key(key)).await?;
        Ok(found.map(|found| String::from_utf8_lossy(found.value()).into_owned()))
    }

    async fn compare_and_set(
        &self,
        key: &str,
        old: Option<&str>,
        new: Option<(&str, Duration)>,
    ) -> Result<bool, StoreError> {
        let key = &*value_key(key);
        if let (None, Some((text, ttl))) = (old, new) {
            let is_absent = Compare::create_revision(key, CompareOp::Equal, 0);
            // An undecided write keeps its lease, because others may have read what a copy wrote.
            return Ok(self.put_if(is_absent, key, text, ttl).await?.1 == Put::Written);
        }
        match (self.find(key).await?.0, new) {
            (None, _) => Ok(old.is_none()),
            (Some(found), _) if Some(found.value()) != old.map(str::as_bytes) => Ok(false),
            (Some(found), Some((text, ttl))) => self.rewrite(&found, text, ttl).await,
            (Some(found), None) => self.delete(&found).await,
        }
    }

    async fn list(&self, prefix: &str, cursor: Option<&str>) -> Result<Page, StoreError> {
        // The cursor is the page's first key. It may be that of a value, so each byte is a `char`.
        let first: &Vec<u8> = &match cursor {
            Some(cursor) => cursor.chars().flat_map(u8::try_from).collect(),
            // etcd refuses an empty key.
            None => prefix.max("\0").into(),
        };
        let range = GetOptions::new().with_range(value_key(prefix));
        let range = &range.with_keys_only().with_limit(KEYS_PER_PAGE);
        let get = |mut client: Client| async move { client.get(first.clone(), Some(range.clone())).await };
        let mut reply = self.members.send(get).await?;
        let mut found = reply.take_kvs();
        let next = found.pop_if(|_| reply.more());
        let keys: Vec<_> = found.iter().flat_map(KeyValue::key_str).collect();
        let records = try_join_all(keys.iter().map(|key| self.inspect(key))).await?;
        let locks = keys
            .into_iter()
            .zip(records)
            .filter_map(|(key, record)| Some((key.to_owned(), record?)));
        Ok(Page::new(
            locks.collect(),
            next.map(|next| next.key().iter().copied().map(char::from).collect()),
        ))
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

/// The outcome of a conditional write.
#[derive(PartialEq)]
enum Put {
    Written,
    Refused,
    /// One copy of the request was refused. Another can still succeed while `lease` exists.
    Undecided {
        lease: i64,
    },
}

/// A guard that keeps a key in `EtcdStore::watched`.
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

fn value_key(key: &str) -> Vec<u8> {
    [key.as_bytes(), &[VALUE_SUFFIX]].concat()
}

fn read(key: impl Into<Vec<u8>>) -> TxnOp {
    TxnOp::get(key, None)
}

/// Returns the key that the transaction's `read` operation found, if any.
fn value_read(reply: &TxnResponse) -> Option<KeyValue> {
    reply.op_responses().into_iter().find_map(|reply| match reply {
        TxnOpResponse::Get(mut found) => found.take_kvs().pop(),
        _ => None,
    })
}
