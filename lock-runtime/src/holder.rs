//! `Holder`: who holds a lock, for operators and error texts.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use uuid::Uuid;

use crate::fence::Fence;
use crate::key::Key;

/// A lock as the backend stores it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct StoredLock {
    /// The text of an [`OwnerToken`](crate::backend::OwnerToken). Other clients may store only a token.
    pub(crate) value: String,
    /// The remaining time without a renewal; `None`: the lock has no ttl.
    pub(crate) remaining: Option<Duration>,
    /// In the reply to a claim for several locks: which of its keys this is. Otherwise 0.
    pub(crate) key_index: usize,
}

/// A held lock, and who waits for it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct HeldLock {
    /// Includes the namespace.
    pub(crate) name: String,
    /// The oldest holder.
    pub(crate) lock: StoredLock,
    /// How many hold the lock at the same time, at least 1.
    pub(crate) holders: u64,
    pub(crate) waiting: Vec<WaitingProcess>,
}

/// The holder of a lock at the time of the request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Holder {
    key: Key,
    lock: StoredLock,
    holders: u64,
    fence: Option<Fence>,
    waiting: Vec<WaitingProcess>,
}

/// A process that waits for a lock. [`Holder::waiting`] lists them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WaitingProcess {
    /// The value with which the process would hold the lock. Empty: the backend does not know it.
    pub(crate) value: String,
    pub(crate) calls: u64,
}

/// The parts of a stored value.
struct ValueParts<'a> {
    token: &'a str,
    owner: &'a str,
    function: &'a str,
    since: Option<SystemTime>,
}

impl<'a> ValueParts<'a> {
    fn of(value: &'a str) -> Self {
        // Without a token of this library, the value may be anything, also a secret. So no part of it is a label.
        let Some((token, label)) = value
            .split_once(' ')
            .filter(|(token, _)| Uuid::try_parse(token).is_ok())
        else {
            return Self {
                token: value,
                owner: "",
                function: "",
                since: None,
            };
        };
        let mut parts = label.split('\t');
        let (owner, function) = (parts.next().unwrap_or_default(), parts.next().unwrap_or_default());
        let millis = parts.next().and_then(|since| since.parse().ok());
        Self {
            token,
            owner,
            function,
            since: millis.and_then(|millis| UNIX_EPOCH.checked_add(Duration::from_millis(millis))),
        }
    }
}

/// Returns true if others may hold a lock together with the claim that stored this value (see [`LockMode`](crate::options::LockMode)).
pub(crate) fn is_shared(value: &[u8]) -> bool {
    let mut parts = value.split(|byte| *byte == b'\t').skip(2);
    let is_number = |part: &[u8]| !part.is_empty() && part.iter().all(u8::is_ascii_digit);
    parts.next().is_some_and(is_number)
        && parts
            .next()
            .is_some_and(|mode| mode.first().is_some_and(u8::is_ascii_alphanumeric))
        && parts.next().is_none()
}

/// How many holders the claim with this value allows, if it has a number.
pub(crate) fn permits_of(value: &str) -> Option<u32> {
    is_shared(value.as_bytes())
        .then(|| value.rsplit('\t').next()?.parse().ok())
        .flatten()
}

/// The token in a stored value.
pub(crate) fn token_of(value: &str) -> &str {
    ValueParts::of(value).token
}

impl Holder {
    /// The holder that refused a call for `key`.
    pub(crate) fn of_conflict(key: Key, lock: StoredLock) -> Self {
        Self {
            key,
            lock,
            holders: 1,
            fence: None,
            waiting: Vec::new(),
        }
    }

    /// `own_fence`: returns the fence of the lease with this token, if the manager that asks has it.
    pub(crate) fn new(key: Key, held: HeldLock, own_fence: impl FnOnce(Uuid) -> Option<Fence>) -> Self {
        let token = Uuid::try_parse(token_of(&held.lock.value));
        Self {
            key,
            lock: held.lock,
            holders: held.holders,
            fence: token.ok().and_then(own_fence),
            waiting: held.waiting,
        }
    }

    /// The key of the lock, without the namespace.
    #[must_use]
    pub fn key(&self) -> &Key {
        &self.key
    }

    /// The owner label of the holder's manager: host and process, unless [`owner`](crate::LockManagerBuilder::owner) was set.
    /// Empty if another client library holds the lock.
    #[must_use]
    pub fn owner(&self) -> &str {
        self.parts().owner
    }

    /// The path of the annotated function that holds the lock, such as `shop::orders::ship`. For a lock without the
    /// attribute: the [name of the request](crate::LockRequest::name). Empty if another client library holds the lock.
    ///
    /// If several calls of one process waited for the lock, they may hold it one after the other. Then this is the function of
    /// the first one.
    #[must_use]
    pub fn function(&self) -> &str {
        self.parts().function
    }

    /// The time of the request by which the holder's process got the lock, by the clock of that process. `None` if another
    /// client library holds the lock.
    #[must_use]
    pub fn since(&self) -> Option<SystemTime> {
        self.parts().since
    }

    /// The fence of the lease, if this manager holds the lock. `None` for the locks of other managers: their fences are not
    /// stored.
    #[must_use]
    pub fn fence(&self) -> Option<Fence> {
        self.fence
    }

    /// The random token of the holder.
    #[must_use]
    pub fn token(&self) -> &str {
        self.parts().token
    }

    /// How long the lock stays taken if it is neither renewed nor released. [`Duration::MAX`] if it has no ttl; only other
    /// client libraries store such locks.
    #[must_use]
    pub fn remaining(&self) -> Duration {
        self.lock.remaining.unwrap_or(Duration::MAX)
    }

    /// How many calls hold the lock at the same time, with this one: more than 1 only if they use `shared` or `permits`. This one holds
    /// it for the longest time. In the holder that an error names, it is always 1.
    #[must_use]
    pub fn shared_by(&self) -> u64 {
        self.holders
    }

    /// How many calls wait for the lock, in all processes. A change is seen at the next request of that process: after half a
    /// second at the latest, unless the call has a longer [`backoff`](crate::LockRequest::backoff).
    ///
    /// With independent servers (redlock), this is the number of processes that wait. In the holder that an error names, it is
    /// always 0.
    #[must_use]
    pub fn waiters(&self) -> u64 {
        self.waiting.iter().map(WaitingProcess::calls).sum()
    }

    /// The processes that wait for the lock. On one server and in a cluster, they get it in this order. Empty in the holder that
    /// an error names.
    #[must_use]
    pub fn waiting(&self) -> &[WaitingProcess] {
        &self.waiting
    }

    /// The holder and its remaining time, for the text of an error.
    pub(crate) fn describe(&self) -> String {
        let owner = match (self.owner(), self.function()) {
            ("", _) => "a client without an owner label".to_owned(),
            (owner, "") => format!("`{owner}`"),
            (owner, function) => format!("`{owner}` in `{function}`"),
        };
        match self.lock.remaining {
            None => format!("{owner}, and has no ttl"),
            Some(Duration::ZERO) => owner,
            Some(remaining) => {
                let rounded = whole_millis(remaining);
                format!("{owner} for {rounded:?} more, unless it is renewed or released")
            }
        }
    }

    fn parts(&self) -> ValueParts<'_> {
        ValueParts::of(&self.lock.value)
    }
}

impl WaitingProcess {
    /// The owner label of the process, as in [`Holder::owner`]. Empty with independent servers (redlock), which do not know it.
    #[must_use]
    pub fn owner(&self) -> &str {
        ValueParts::of(&self.value).owner
    }

    /// The function whose call waits for the longest time, as in [`Holder::function`]. Empty with independent servers.
    #[must_use]
    pub fn function(&self) -> &str {
        ValueParts::of(&self.value).function
    }

    /// How many calls of the process wait.
    #[must_use]
    pub fn calls(&self) -> u64 {
        self.calls
    }
}

/// Rounds a measured time down for a message: the network makes more digits meaningless.
pub(crate) fn whole_millis(time: Duration) -> Duration {
    Duration::from_millis(u64::try_from(time.as_millis()).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn holder(value: &str) -> Holder {
        let lock = StoredLock {
            value: value.to_owned(),
            remaining: None,
            key_index: 0,
        };
        Holder::of_conflict(Key::from("job"), lock)
    }

    #[test]
    fn a_stored_value_names_token_owner_function_and_time() {
        let value = crate::backend::OwnerToken::for_test(7, "web 1").text();
        let holder = holder(&value);
        assert_eq!(holder.token(), Uuid::from_u128(7).to_string());
        assert_eq!((holder.owner(), holder.function()), ("web 1", "shop::ship"));
        assert_eq!(
            holder.since(),
            Some(UNIX_EPOCH + Duration::from_millis(1_797_621_638_209))
        );
    }

    #[test]
    fn the_value_of_another_client_has_no_labels() {
        for value in ["theirs", "", "{\"password\": \"a b\"}"] {
            let holder = holder(value);
            assert_eq!((holder.token(), holder.owner(), holder.function()), (value, "", ""));
            assert_eq!(holder.since(), None);
        }
    }
}
