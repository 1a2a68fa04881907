//! [`RequestQueue`]: the requests that wait for a session, and how they are batched.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use serde_json::Value;
use tokio::sync::oneshot;

use super::Kind;
use crate::backend::postgres::statements::Encoded;
use crate::backend::{BackendError, BackendResult};

/// The maximum number of lock names in a batch. Each name takes an advisory lock, and by default
/// the server has room for 64 of them per connection (`max_locks_per_transaction`).
const MAX_BATCH_NAMES: usize = 64;
const MAX_BATCH_REQUESTS: usize = 128;
/// A batch accepts no more requests once its JSON exceeds this size, so that the server can run it
/// in milliseconds.
const MAX_BATCH_BYTES: usize = 64 * 1024;

#[derive(Default)]
pub(super) struct RequestQueue(VecDeque<Queued>);

pub(super) struct Queued {
    pub(super) kind: Kind,
    pub(super) request: Encoded,
    pub(super) timeout: Duration,
    /// Decides whether the request is sent or withdrawn: whoever sets this flag first wins. The
    /// queue sets it before sending, and the caller sets it on timeout or cancellation.
    pub(super) is_taken: Arc<AtomicBool>,
    pub(super) reply: oneshot::Sender<BackendResult<Value>>,
}

impl RequestQueue {
    pub(super) fn push(&mut self, request: Queued) {
        self.0.push_back(request);
    }

    pub(super) fn first(&self) -> Option<&Queued> {
        self.0.front()
    }

    /// Makes the first request one that is still wanted.
    pub(super) fn skip_withdrawn(&mut self) {
        while self.first().is_some_and(|first| first.is_taken.load(Ordering::Acquire)) {
            self.0.pop_front();
        }
    }

    pub(super) fn has_full_batch(&self) -> bool {
        self.0.len() >= MAX_BATCH_NAMES
    }

    /// Returns true if a caller is waiting for its request to be written to the socket.
    pub(super) fn is_urgent(&self) -> bool {
        self.0.iter().any(|queued| queued.request.written.is_some())
    }

    pub(super) fn move_reads_to(&mut self, other: &mut Self) {
        let (reads, rest): (VecDeque<_>, _) = self.0.drain(..).partition(|queued| queued.kind == Kind::Read);
        other.0.extend(reads);
        self.0 = rest;
    }

    pub(super) fn fail_all(&mut self, failure: BackendError) {
        fail(self.0.drain(..), failure);
    }

    /// Takes the first request, and as many of its kind as fit in a statement.
    pub(super) fn next_batch(&mut self) -> Vec<Queued> {
        let (mut batch, mut names, mut bytes) = (Vec::<Queued>::new(), 0, 0);
        let mut skipped = Vec::new();
        while names < MAX_BATCH_NAMES
            && batch.len() < MAX_BATCH_REQUESTS
            && bytes <= MAX_BATCH_BYTES
            && let Some(request) = self.0.pop_front()
        {
            if batch.first().is_some_and(|first| first.kind != request.kind) {
                skipped.push(request);
                continue;
            }
            if request.is_taken.swap(true, Ordering::AcqRel) {
                continue;
            }
            if request.request.json.is_empty() {
                drop(request.reply.send(Ok(Value::Null)));
                continue;
            }
            let own = &request.request.names;
            // Consecutive requests for the same locks take the same advisory locks, so count their
            // names only once towards `MAX_BATCH_NAMES`.
            if own.is_empty() || batch.last().is_none_or(|last| last.request.names != *own) {
                names += own.len().max(1);
            }
            bytes += request.request.json.len();
            batch.push(request);
        }
        for request in skipped.into_iter().rev() {
            self.0.push_front(request);
        }
        batch
    }
}

/// Fails all requests. Only the first gets the error's source, which cannot be cloned.
pub(super) fn fail(batch: impl IntoIterator<Item = Queued>, mut failure: BackendError) {
    for request in batch {
        let copy = failure.without_source();
        drop(request.reply.send(Err(std::mem::replace(&mut failure, copy))));
    }
}
