//! Inspects, lists and force-releases locks. Lists come in pages, so no command takes longer if there are more locks.

use std::collections::{HashSet, VecDeque};
use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use futures_util::stream::{self, BoxStream, TryStreamExt};
use redis::{Value, cmd};

use super::client::batch::Operation;
use super::client::error::is_forbidden;
use super::client::replication::ReplicatedServer;
use super::client::script::ScriptCall;
use super::client::topology::Topology;
use super::scripts::INSPECT;
use super::{RedisBackend, millis, reply};
use crate::backend::retry::retry;
use crate::backend::{
    Admin, AfterRelease, BackendError, BackendErrorKind, BackendFuture, BackendResult, BoxFuture, Claim, REPLY_TIMEOUT,
};
use crate::background::runtime::Deadline;
use crate::holder::{HeldLock, is_shared, token_of};
use crate::key::RESERVED_PREFIX;
use crate::options::LockMode;

/// How many keys of its table a server looks at in one command: 0.1 to 0.3 ms with a million locks (measured).
const KEYS_PER_SCAN: u32 = 100;
/// Longer values are cut off: they are no locks, but may be in the same namespace.
const MAX_VALUE_BYTES: u32 = 1_024;
const PAGE_TIMEOUT: Duration = Duration::from_secs(4);
/// How long it is stored who released a lock by force, after the end of that lock's ttl.
const FORCED_RELEASE_GRACE: Duration = Duration::from_secs(60);
/// Stands for the token if a lock with several holders was released by force.
const ALL_HOLDERS: &str = "*";

/// The progress of a listing.
struct Scan {
    backend: RedisBackend,
    pattern: String,
    /// The servers that are left. `None`: not known yet.
    servers: Option<VecDeque<ReplicatedServer>>,
    /// The cursor of the first server.
    cursor: String,
}

impl Admin for RedisBackend {
    fn inspect<'a>(&'a self, name: &'a str, timeout: Duration) -> BackendFuture<'a, Option<HeldLock>> {
        Box::pin(async move { self.read_lock(name, None, &self.deadline(timeout)?).await })
    }

    fn list(&self, prefix: &str) -> BoxStream<'static, BackendResult<Vec<HeldLock>>> {
        let backend = self.clone();
        let locks = new_names(self.scan(prefix)).and_then(move |names| {
            let backend = backend.clone();
            async move { Ok(backend.read_locks(&names).await?.into_iter().flatten().collect()) }
        });
        Box::pin(locks)
    }

    #[cfg(feature = "cli-core")]
    fn all_namespaces(&self) -> Option<Box<dyn crate::backend::AllNamespaces>> {
        Some(Box::new(self.clone()))
    }

    fn force_release<'a>(
        &'a self,
        name: &'a str,
        by: &'a str,
        only: Option<&'a str>,
        timeout: Duration,
    ) -> BackendFuture<'a, bool> {
        Box::pin(async move {
            // Reads the value, then releases only that lease: a request may be sent twice, and must not release the next
            // one.
            let deadline = self.deadline(timeout)?;
            let holder = self.read_value(name, &deadline).await?;
            let Some(value) = reply::raw_value(&holder)? else {
                return Ok(false);
            };
            if let Some(only) = only {
                // Of several holders, operators know the oldest. The value may name another one.
                let shown = self.read_lock(name, None, &deadline).await?;
                if shown.is_none_or(|held| token_of(&held.lock.value) != only) {
                    return Ok(false);
                }
            }
            self.record_forced_release(name, &holder, by, &deadline.within(deadline.left() / 2))
                .await;
            let after = AfterRelease::Nothing;
            let release = || self.release_by_script(name, value, after, &deadline);
            // Each result means that the lease is over.
            let released = retry(&deadline, release).await;
            released.map(|_| true)
        })
    }

    fn released_by<'a>(&'a self, claim: &'a Claim) -> BoxFuture<'a, Option<String>> {
        Box::pin(async move {
            let name = self.names().released_by_force(claim.name());
            let record = self
                .run_beside_lock(claim.name(), cmd("GET").arg(name), REPLY_TIMEOUT)
                .await;
            let record = reply::text(&record.ok()?)?;
            let (token, by) = record.split_once(' ')?;
            let is_shared = claim.value.mode != LockMode::Exclusive;
            (token == claim.value.token.to_string() || is_shared && token == ALL_HOLDERS).then(|| by.to_owned())
        })
    }
}

impl RedisBackend {
    /// Reads the value of a lock without any change, because it is compared on the server.
    pub(super) async fn read_value(&self, name: &str, deadline: &Deadline) -> BackendResult<Value> {
        let call = INSPECT.keys(1).arg(name);
        retry(deadline, || self.0.topology.run(name, &call, None, deadline)).await
    }

    /// Stores who releases the lock by force. `holder`: the stored lock.
    async fn record_forced_release(&self, name: &str, holder: &Value, by: &str, deadline: &Deadline) {
        let Ok(Some(lock)) = reply::stored(holder) else {
            return;
        };
        let token = if is_shared(lock.value.as_bytes()) {
            ALL_HOLDERS
        } else {
            lock.value.split(' ').next().unwrap_or_default()
        };
        // Until the holder must have noticed its loss.
        let ttl = lock.remaining.unwrap_or_default() + FORCED_RELEASE_GRACE;
        let mut command = cmd("SET");
        command
            .arg((self.names().released_by_force(name), format!("{token} {by}")))
            .arg(("PX", millis(ttl)));
        if let Err(failure) = self.run_beside_lock(name, &command, deadline.left()).await {
            tracing::warn!(
                reason = failure.reason,
                by,
                "the holder of a lock will not learn who released it by force"
            );
        }
    }

    /// The names of all locks that begin with `prefix`. One may come twice if locks come or go meanwhile.
    pub(super) fn scan(&self, prefix: &str) -> BoxStream<'static, BackendResult<Vec<String>>> {
        let reserved = [&self.0.namespace, RESERVED_PREFIX].concat();
        let names = self.scan_keys(format!("{}*", escape(prefix)));
        Box::pin(names.map_ok(move |mut page| {
            page.retain(|name| !name.starts_with(&reserved));
            page
        }))
    }

    /// The names of all keys that match the pattern. One may come twice if keys come or go meanwhile.
    pub(super) fn scan_keys(&self, pattern: String) -> BoxStream<'static, BackendResult<Vec<String>>> {
        let scan = Scan {
            backend: self.clone(),
            pattern,
            servers: None,
            cursor: "0".to_owned(),
        };
        Box::pin(stream::try_unfold(scan, Scan::next_page))
    }

    /// Reads these locks. `None`: the lock is free by now.
    pub(super) async fn read_locks(&self, names: &[String]) -> BackendResult<Vec<Option<HeldLock>>> {
        let mut locks = Vec::with_capacity(names.len());
        let Some((first, rest)) = names.split_first() else {
            return Ok(locks);
        };
        // Alone, because it may have to load the script.
        locks.push(self.read_again(first).await?);
        let mut replies = self.read_together(rest).await.into_iter();
        for name in rest {
            locks.push(match replies.next() {
                Some(Ok(reply)) => reply::held_lock(name, &reply)?,
                Some(Err(failure)) if failure.kind == BackendErrorKind::WrongType => None,
                Some(Err(_)) | None => self.read_again(name).await?,
            });
        }
        Ok(locks)
    }

    /// Reads one lock, wherever it is. `None`: it is free, or the key has another type.
    async fn read_again(&self, name: &str) -> BackendResult<Option<HeldLock>> {
        match self
            .read_lock(name, Some(MAX_VALUE_BYTES), &self.deadline(PAGE_TIMEOUT)?)
            .await
        {
            Err(failure) if failure.kind == BackendErrorKind::WrongType => Ok(None),
            held => held,
        }
    }

    /// Reads a lock, and who waits for it. `max_bytes`: the length after which the value is cut off.
    pub(super) async fn read_lock(
        &self,
        name: &str,
        max_bytes: Option<u32>,
        deadline: &Deadline,
    ) -> BackendResult<Option<HeldLock>> {
        let (topology, with_queue) = (&self.0.topology, &self.inspect_script(name).arg(max_bytes));
        let reply = retry(deadline, || async {
            match topology.run_unsplit(name, with_queue, None, deadline).await {
                Ok(Some(reply)) => return Ok(reply),
                // The slot is moving, and the queue is on another node than the lock.
                Ok(None) => {}
                Err(failure) if is_forbidden(&failure) => {}
                Err(failure) => return Err(failure),
            }
            let alone = INSPECT.keys(1).arg(name).arg(max_bytes);
            topology.run(name, &alone, None, deadline).await
        });
        reply::held_lock(name, &reply.await?)
    }

    /// Sends one request for each lock, all in one write. Without a connection there is no reply.
    async fn read_together(&self, names: &[String]) -> Vec<BackendResult<Value>> {
        let (Some(first), Ok(deadline)) = (names.first(), self.deadline(PAGE_TIMEOUT)) else {
            return Vec::new();
        };
        let request = |name: &String| self.inspect_script(name).arg(MAX_VALUE_BYTES).into_command();
        let requests = Operation::Commands(names.iter().map(request).collect());
        let Ok(connection) = self.0.topology.connection(first, &deadline).await else {
            return Vec::new();
        };
        match connection.run(requests, &deadline).await {
            Ok(replies) => replies.map(|reply| reply.map_err(BackendError::from)).collect(),
            Err(_) => Vec::new(),
        }
    }

    fn inspect_script(&self, name: &str) -> ScriptCall {
        let names = self.names();
        INSPECT.keys(3).arg((name, names.waiters(name), names.holders(name)))
    }
}

impl Scan {
    /// Returns the names of the next page, which may be empty, and the rest of the scan. `None`: it has ended.
    async fn next_page(mut self) -> BackendResult<Option<(Vec<String>, Self)>> {
        let deadline = self.backend.deadline(PAGE_TIMEOUT)?;
        let servers = match &mut self.servers {
            Some(servers) => servers,
            None => self.servers.insert(match &*self.backend.0.topology {
                Topology::Single { node, .. } => VecDeque::from([node.clone()]),
                Topology::Cluster(cluster) => cluster.masters(&deadline).await?.into(),
            }),
        };
        let Some(server) = servers.front() else {
            return Ok(None);
        };
        let mut scan = cmd("SCAN");
        scan.arg((&self.cursor, "MATCH", &self.pattern, "COUNT", KEYS_PER_SCAN));
        let scan = &scan;
        let reply = retry(&deadline, || async {
            Ok(server.connection(&deadline).await?.run_command(scan, &deadline).await?)
        });
        let reply = reply.await?;
        let (cursor, names) = reply::scanned(&reply)?;
        if cursor == "0" {
            servers.pop_front();
        }
        self.cursor = cursor;
        Ok(Some((names, self)))
    }
}

/// Leaves out the names that came before, and pages without a new one.
pub(super) fn new_names(
    names: BoxStream<'static, BackendResult<Vec<String>>>,
) -> BoxStream<'static, BackendResult<Vec<String>>> {
    // Hashes, because there may be millions of names.
    let (hasher, mut seen) = (RandomState::new(), HashSet::new());
    let new = names.map_ok(move |mut page| {
        page.retain(|name| seen.insert(hasher.hash_one(name)));
        page
    });
    Box::pin(new.try_filter(|page| std::future::ready(!page.is_empty())))
}

/// A pattern that matches only this text.
fn escape(text: &str) -> String {
    let mut pattern = String::with_capacity(text.len());
    for char in text.chars() {
        if matches!(char, '*' | '?' | '[' | ']' | '\\') {
            pattern.push('\\');
        }
        pattern.push(char);
    }
    pattern
}
