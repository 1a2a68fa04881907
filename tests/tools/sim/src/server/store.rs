//! The data of a server: keys with their values and times to live.

use std::collections::BTreeMap;

use super::commands::integer;
use super::execution::Log;
use super::resp::Reply;
use super::sessions::{Session, SessionId};
use super::sorted_sets::{SortedSet, TokenRanks};
use super::streams::StreamId;
use super::version::Version;

/// The value of a key.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Value {
    Text(Vec<u8>),

    SortedSet(SortedSet),
    /// The id of the last entry.
    Stream(StreamId),
}

#[derive(Debug, Clone)]
struct Entry {
    value: Value,
    /// In milliseconds of the server's clock. The key is gone when the clock is past this.
    expires_at: Option<i64>,
}

/// All keys, by name.
#[derive(Debug, Clone, Default)]
pub(super) struct Store(BTreeMap<Vec<u8>, Entry>);

/// A view of the data for one command or script. Time stands still meanwhile, as in Redis.
pub(super) struct View<'a> {
    pub(super) store: &'a mut Store,
    pub(super) token_ranks: &'a mut TokenRanks,
    pub(super) version: Version,

    /// Microseconds of the server's clock.
    pub(super) now: i64,
    /// Whether writes that allocate are refused. As in Redis, a script's first successful write
    /// lifts this for the rest of the script.
    pub(super) full: bool,
    /// The connections, for PUBLISH.
    pub(super) sessions: &'a BTreeMap<SessionId, Session>,
    pub(super) log: &'a mut Log,
}

pub(super) const WRONG_TYPE: &str = "WRONGTYPE Operation against a key holding the wrong kind of value";
const OUT_OF_MEMORY: &str = "OOM command not allowed when used memory > 'maxmemory'.";

impl Store {
    pub(super) fn clear(&mut self) {
        self.0.clear();
    }

    /// Returns each live key's name, its value if it is a string, and its remaining ttl in ms.
    /// `now` is the server's time in microseconds.
    pub(super) fn keys(&self, now: i64) -> impl Iterator<Item = (&[u8], Option<&[u8]>, Option<i64>)> {
        let now = now / 1_000;
        self.0
            .iter()
            .filter(move |(_, entry)| !entry.is_expired(now))
            .map(move |(name, entry)| {
                let text = match &entry.value {
                    Value::Text(text) => Some(text.as_slice()),
                    _ => None,
                };
                (name.as_slice(), text, entry.expires_at.map(|at| at - now))
            })
    }

    /// The value of a key at `now` (microseconds of the server's clock).
    pub(super) fn value(&self, name: &[u8], now: i64) -> Option<&Value> {
        let entry = self.0.get(name)?;
        (!entry.is_expired(now / 1_000)).then_some(&entry.value)
    }
}

impl Entry {
    fn is_expired(&self, now: i64) -> bool {
        self.expires_at.is_some_and(|at| now > at)
    }
}

impl View<'_> {
    /// Milliseconds of the server's clock.
    pub(super) fn millis(&self) -> i64 {
        self.now / 1_000
    }

    fn entry(&mut self, key: &[u8]) -> Option<&mut Entry> {
        let now = self.millis();

        if self.store.0.get(key).is_some_and(|entry| entry.is_expired(now)) {
            self.store.0.remove(key);
        }
        self.store.0.get_mut(key)
    }

    pub(super) fn value(&mut self, key: &[u8]) -> Option<&mut Value> {
        self.entry(key).map(|entry| &mut entry.value)
    }

    /// Stores a value without a time to live.
    pub(super) fn put(&mut self, key: &[u8], value: Value) {
        let entry = Entry {
            value,
            expires_at: None,
        };
        self.store.0.insert(key.to_vec(), entry);
    }

    /// Deletes the key if its sorted set is empty: Redis stores no empty ones.
    pub(super) fn delete_if_empty(&mut self, key: &[u8]) {
        if matches!(self.value(key), Some(Value::SortedSet(set)) if set.is_empty()) {
            self.del(key);
        }
    }

    /// Fails if the server is out of memory. Call it before a write that allocates.
    pub(super) fn need_memory(&self) -> Result<(), String> {
        if self.full {
            Err(OUT_OF_MEMORY.to_owned())
        } else {
            Ok(())
        }
    }

    /// Records a write that does not allocate. Redis then allows all further writes of the script.
    pub(super) fn need_no_memory(&mut self) {
        self.full = false;
    }

    pub(super) fn get(&mut self, key: &[u8]) -> Result<Option<Vec<u8>>, String> {
        match self.value(key) {
            None => Ok(None),
            Some(Value::Text(text)) => Ok(Some(text.clone())),
            Some(_) => Err(WRONG_TYPE.to_owned()),
        }
    }

    /// Implements `SET`, with `PX` if there is a `ttl`.
    pub(super) fn set(&mut self, key: &[u8], value: &[u8], ttl: Option<&[u8]>) -> Result<(), String> {
        self.need_memory()?;
        let expires_at = ttl.map(|ttl| self.expiry_of_set(ttl)).transpose()?;
        self.log.stored(key, value);
        let value = Value::Text(value.to_vec());
        self.store.0.insert(key.to_vec(), Entry { value, expires_at });
        Ok(())
    }

    /// Replaces the value of an existing key, and keeps its ttl (`SET … KEEPTTL`).
    pub(super) fn replace(&mut self, key: &[u8], value: &[u8]) {
        self.log.stored(key, value);
        if let Some(entry) = self.store.0.get_mut(key) {
            entry.value = Value::Text(value.to_vec());
        }
    }

    /// Whether the key exists, with a value of any type.
    pub(super) fn exists(&mut self, key: &[u8]) -> bool {
        self.entry(key).is_some()
    }

    /// DEL of one key. Returns whether it existed.
    pub(super) fn del(&mut self, key: &[u8]) -> bool {
        self.need_no_memory();
        let exists = self.exists(key);
        self.store.0.remove(key);
        exists
    }

    /// PTTL: -2 if there is no key, -1 if it has no time to live.
    pub(super) fn pttl(&mut self, key: &[u8]) -> i64 {
        let now = self.millis();
        self.entry(key)
            .map_or(-2, |entry| entry.expires_at.map_or(-1, |at| at - now))
    }

    /// Sets the key's ttl (`PEXPIRE`). A ttl of zero or less deletes the key.
    pub(super) fn pexpire(&mut self, key: &[u8], ttl: &[u8]) -> Result<bool, String> {
        self.need_no_memory();
        let expires_at = self.expiry(ttl, "pexpire", i64::MIN)?;
        let now = self.millis();
        let Some(entry) = self.entry(key) else {
            return Ok(false);
        };
        entry.expires_at = Some(expires_at);
        if expires_at <= now {
            self.store.0.remove(key);
        }
        Ok(true)
    }

    /// Returns the seconds and microseconds of the server's clock (`TIME`).
    pub(super) fn time(&self) -> (i64, i64) {
        (self.now / 1_000_000, self.now % 1_000_000)
    }

    /// Returns the expiry time for `SET … PX ttl`.
    pub(super) fn expiry_of_set(&self, ttl: &[u8]) -> Result<i64, String> {
        self.expiry(ttl, "set", 1)
    }

    fn expiry(&self, ttl: &[u8], command: &str, minimum: i64) -> Result<i64, String> {
        let ttl = integer(ttl)?;
        self.millis()
            .checked_add(ttl)
            .filter(|_| ttl >= minimum)
            .ok_or_else(|| {
                if self.version.is_before_7() {
                    format!("ERR invalid expire time in {command}")
                } else {
                    format!("ERR invalid expire time in '{command}' command")
                }
            })
    }
}

/// Converts an error of the store into an error reply.
pub(super) fn reply(result: Result<Reply, String>) -> Reply {
    result.unwrap_or_else(Reply::Error)
}
