//! Load shedding: acquires wait here while their connection has too many requests in flight.
//!
//! Without this backlog, every request of an overloaded client would reach the server just before
//! its timeout. The reply would come too late, and the client would have to send a release as well,
//! which adds to the load.
//!
//! Lock keys are served round-robin, so a burst on one key does not delay the others.

use std::collections::{HashMap, VecDeque};
use std::hash::{DefaultHasher, Hasher};

use super::{Applied, BackendError, BackendErrorKind};
use crate::background::clock::{BootInstant, Clock};
use crate::background::runtime::Deadline;

/// Stale requests are dropped only if the backlog is at least this long. Under lighter load, they
/// may still get a reply in time.
const MIN_SHED_LEN: usize = 256;

#[derive(Clone, Copy)]
pub(super) struct Sheddable {
    /// The hash of the lock key, which selects the request's queue in the backlog. A collision is
    /// harmless: the two keys share one queue.
    key_hash: u64,
    clock: Clock,
    /// After this time, too little of the timeout is left for a reply.
    stale_at: BootInstant,
}

impl Sheddable {
    pub(super) fn new(key: &[u8], deadline: &Deadline) -> Self {
        let mut hasher = DefaultHasher::new();
        hasher.write(key);
        Self {
            key_hash: hasher.finish(),
            clock: deadline.runtime().clock,
            stale_at: deadline.at().minus(deadline.left() / 4),
        }
    }
}

/// Queued requests, served round robin by key, and in FIFO order within a key.
pub(super) struct Backlog<T> {
    by_key: HashMap<u64, VecDeque<(Sheddable, T)>>,
    turns: VecDeque<u64>,
    len: usize,
}

impl<T> Default for Backlog<T> {
    fn default() -> Self {
        Self {
            by_key: HashMap::new(),
            turns: VecDeque::new(),
            len: 0,
        }
    }
}

impl<T> Backlog<T> {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn push(&mut self, sheddable: Sheddable, request: T) {
        let requests = self.by_key.entry(sheddable.key_hash).or_insert_with(|| {
            self.turns.push_back(sheddable.key_hash);
            VecDeque::with_capacity(1)
        });
        requests.push_back((sheddable, request));
        self.len += 1;
    }

    /// Returns the next request to send. Requests that have waited too long are passed to `shed`
    /// instead.
    pub(super) fn pop(&mut self, mut shed: impl FnMut(T)) -> Option<T> {
        loop {
            let key_hash = self.turns.pop_front()?;
            let requests = self.by_key.get_mut(&key_hash)?;
            let (Sheddable { clock, stale_at, .. }, request) = requests.pop_front()?;
            self.len -= 1;
            let is_shed = self.len >= MIN_SHED_LEN && clock.now() >= stale_at;
            if requests.is_empty() {
                self.by_key.remove(&key_hash);
            } else if is_shed {
                // This request is dropped, so keep its key at the front of the round-robin order in
                // `turns`. At the back, the key's next request would wait for all other keys, and
                // would go stale too.
                self.turns.push_front(key_hash);
            } else {
                self.turns.push_back(key_hash);
            }
            if !is_shed {
                return Some(request);
            }
            shed(request);
        }
    }
}

pub(crate) fn overloaded() -> BackendError {
    let reason = "the request was not sent in time, because this process makes more calls than the server can answer; limit the number of concurrent calls, or give the server more capacity";
    BackendError::new(BackendErrorKind::Transient, Applied::NotSent, reason)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use super::*;
    use crate::background::runtime::BackgroundRuntime;

    fn sheddable(key: &str, timeout_secs: u64) -> Sheddable {
        let runtime = Arc::new(BackgroundRuntime::on_caller_runtime(tokio::runtime::Handle::current()));
        Sheddable::new(
            key.as_bytes(),
            &Deadline::after(&runtime, Duration::from_secs(timeout_secs)),
        )
    }

    #[tokio::test(start_paused = true)]
    async fn keys_take_turns() {
        let mut backlog = Backlog::default();
        for request in ["a1", "a2", "a3", "b1", "c1", "b2"] {
            backlog.push(sheddable(&request[..1], 4), request);
        }
        let sent: Vec<_> = std::iter::from_fn(|| backlog.pop(|_| panic!("none is stale"))).collect();
        assert_eq!(sent, ["a1", "b1", "c1", "a2", "b2", "a3"]);
        assert_eq!((backlog.len(), backlog.by_key.len()), (0, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_long_backlog_sheds_and_only_stale_requests() {
        let (mut backlog, mut shed) = (Backlog::default(), Vec::new());
        for request in 0..MIN_SHED_LEN + 3 {
            backlog.push(sheddable("a", if request == 1 { 5 } else { 4 }), request);
        }
        tokio::time::advance(Duration::from_secs(3)).await;
        let sent: Vec<_> = std::iter::from_fn(|| backlog.pop(|request| shed.push(request))).collect();
        assert_eq!((&shed[..], &sent[..2]), (&[0, 2][..], &[1, 3][..]));
    }

    #[tokio::test(start_paused = true)]
    async fn a_key_keeps_its_turn_if_its_request_is_shed() {
        let mut backlog = Backlog::default();
        backlog.push(sheddable("a", 1), "stale");
        (0..MIN_SHED_LEN).for_each(|_| backlog.push(sheddable("b", 4), "other key"));
        backlog.push(sheddable("a", 4), "next");
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(backlog.pop(drop), Some("next"));
    }
}
