//! How the library stores its locks: the names of keys, and the values of claims.
//!
//! A claim's value has these fields, with tabs between them: token and owner label, function, time,
//! and optionally a mode.

use std::time::Duration;

use super::Server;
use super::store::Value;

/// The stream from which one server draws its fencing tokens.
pub(crate) const FENCE_STREAM: &[u8] = b"lock:distributed-lock:fences";
/// The key of a Redlock server's fencing counter.
pub(crate) const FENCE_COUNTER: &[u8] = b"lock:distributed-lock:fence";

/// A claim that holds a lock on a server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Holder {
    /// The lock's key.
    pub lock: Vec<u8>,
    /// The token and the owner label.
    pub claim: Vec<u8>,
    /// The remaining time in ms.
    pub left: i64,
    /// Whether the lock can have several holders.
    pub is_shared: bool,
}

impl Server {
    /// Returns the holders of a lock. For shared locks and permits, they come from the holder set.
    pub(crate) fn holders(&self, lock: &[u8], at: Duration) -> Vec<Holder> {
        let Some((_, Some(value), left)) = self.keys(at).find(|(name, ..)| *name == lock) else {
            return Vec::new();
        };
        if is_reserved(value) {
            return Vec::new();
        }
        let (left, is_shared) = (left.unwrap_or(i64::MAX), is_shared(value));
        let holder = |value: &[u8], left| Holder {
            lock: lock.to_vec(),
            claim: identity(value).to_vec(),
            left,
            is_shared,
        };
        if !is_shared {
            return vec![holder(value, left)];
        }
        let now = self.clock.micros(at);
        let set = self
            .keys(at)
            .find(|(name, ..)| lock_of_holders(name).as_deref() == Some(lock));
        let Some(Value::SortedSet(set)) = set.and_then(|(name, ..)| self.store.value(name, now)) else {
            return Vec::new();
        };
        let members = set.iter().map(|(value, until)| (value, *until as i64 - now / 1_000));
        members
            .filter(|(_, own)| *own > 0)
            .map(|(value, own)| holder(value, own.min(left)))
            .collect()
    }

    pub(super) fn all_holders(&self, at: Duration) -> Vec<Holder> {
        let locks = self.keys(at).filter(|(name, ..)| is_lock(name));
        locks.flat_map(|(lock, ..)| self.holders(lock, at)).collect()
    }

    /// Returns an upper bound on the fencing tokens that [`FENCE_STREAM`] has issued.
    pub(crate) fn last_fence(&self, at: Duration) -> Option<u64> {
        match self.store.value(FENCE_STREAM, self.clock.micros(at))? {
            Value::Stream(last) => Some(last.largest_fence()),
            _ => None,
        }
    }

    /// The value of [`FENCE_COUNTER`].
    pub(crate) fn fence_counter(&self, at: Duration) -> Option<u64> {
        match self.store.value(FENCE_COUNTER, self.clock.micros(at))? {
            Value::Text(text) => str::from_utf8(text).ok()?.parse().ok(),
            _ => None,
        }
    }
}

/// Whether the key is a lock, rather than one of the library's internal keys.
pub(crate) fn is_lock(name: &[u8]) -> bool {
    name.starts_with(b"lock:") && !name.starts_with(b"lock:distributed-lock:")
}

pub(crate) fn is_wait_queue(name: &[u8]) -> bool {
    name.starts_with(b"lock:distributed-lock:waiters:")
}

/// Whether the key is a wait queue, or schedules the queue's next gap for polling clients.
pub(crate) fn belongs_to_waiters(name: &[u8]) -> bool {
    is_wait_queue(name) || name.starts_with(b"lock:distributed-lock:gap:")
}

/// Returns the lock that a holder set belongs to, or `None` if `name` is not a holder set.
pub(crate) fn lock_of_holders(name: &[u8]) -> Option<Vec<u8>> {
    let rest = name.strip_prefix(b"lock:distributed-lock:holders:{")?;
    let end = rest.windows(2).position(|part| part == b"}:")?;
    Some([b"lock:", &rest[end + 2..]].concat())
}

/// Whether an argument is the value of a claim. No other argument in a run has a space.
pub(crate) fn is_claim(argument: &[u8]) -> bool {
    argument.contains(&b' ')
}

/// The part of a value that is the same in all requests of a claim: the token and the owner label.
pub(crate) fn identity(value: &[u8]) -> &[u8] {
    fields(value).next().unwrap_or_default().as_bytes()
}

/// Whether a text contains the claim's token.
pub(crate) fn mentions(text: &[u8], claim: &[u8]) -> bool {
    let token = fields(claim).next().and_then(|identity| identity.split(' ').next());
    token.is_some_and(|token| String::from_utf8_lossy(text).contains(token))
}

/// Whether the claim's value describes a shared lock or a permit.
pub(crate) fn is_shared(value: &[u8]) -> bool {
    fields(value)
        .nth(3)
        .is_some_and(|mode| mode == "shared" || mode.parse::<u32>().is_ok())
}

/// Whether a lock with this value has no holder, and is kept for a waiter that was notified.
pub(crate) fn is_reserved(value: &[u8]) -> bool {
    value.ends_with(b"\t-next")
}

fn fields(value: &[u8]) -> impl Iterator<Item = &str> {
    str::from_utf8(value).unwrap_or_default().split('\t')
}
