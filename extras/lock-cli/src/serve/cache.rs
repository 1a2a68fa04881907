//! Keeps the last snapshot for each search, so that one read of the server serves all browsers.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use axum::http::StatusCode;
use serde_json::Value;
use tokio::sync::{Mutex, watch};
use tokio::time::timeout;

use super::snapshot::Snapshot;
use super::{Refusal, failed};
use crate::CliError;

/// The shortest pause between two reads for one search.
const MIN_PAUSE: Duration = Duration::from_millis(500);
/// How long a request waits for a read. After that, it gets the outcome of the previous one.
const READ_WAIT: Duration = Duration::from_secs(1);
/// What the page's polls can add to the age of a snapshot, with a margin.
const POLL_DELAY: Duration = Duration::from_secs(3);
/// A search is forgotten if no browser has asked for it for this long.
const KEEP_FOR: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct Cache {
    /// The entry of each search, and when a browser last asked for it.
    entries: Mutex<HashMap<String, (Arc<Entry>, Instant)>>,
    /// Counts the page's changes. A read that began before the last one is repeated at once.
    changes: AtomicU64,
}

#[derive(Default)]
struct Entry {
    /// A task holds this while it reads from the server.
    reading: Mutex<()>,
    last: watch::Sender<Option<Outcome>>,
}

struct Outcome {
    snapshot: Result<Snapshot, Refusal>,
    began: Instant,
    ended: Instant,
    /// The number of changes before the read.
    changes: u64,
}

impl Cache {
    /// Returns the snapshot for `search`, with its age at the time of the request. Runs `read` if a
    /// new one is due.
    pub(super) async fn get(
        &self,
        search: String,
        read: impl Future<Output = Result<Snapshot, CliError>> + Send + 'static,
    ) -> Result<Value, Refusal> {
        let asked_at = Instant::now();
        let entry = self.entry(search).await;
        let changes = self.changes.load(Ordering::Relaxed);
        // A task of its own completes the read, even if the browser cancels the request.
        let refreshed = tokio::spawn(Arc::clone(&entry).refresh(changes, read));
        if let Ok(Err(panic)) = timeout(READ_WAIT, refreshed).await {
            return Err(failed(panic));
        }
        let last = entry.last.borrow();
        last.as_ref().ok_or_else(no_response)?.json(asked_at)
    }

    /// Makes the next request for each search read from the server.
    pub(super) fn expire(&self) {
        self.changes.fetch_add(1, Ordering::Relaxed);
    }

    async fn entry(&self, search: String) -> Arc<Entry> {
        let mut entries = self.entries.lock().await;
        entries.retain(|_, (_, asked_at)| asked_at.elapsed() < KEEP_FOR);
        let now = Instant::now();
        let (entry, asked_at) = entries.entry(search).or_insert_with(|| (Arc::default(), now));
        *asked_at = now;
        Arc::clone(entry)
    }
}

impl Entry {
    async fn refresh(self: Arc<Self>, changes: u64, read: impl Future<Output = Result<Snapshot, CliError>>) {
        let _reading = self.reading.lock().await;
        let is_fresh = |last: &Outcome| last.changes >= changes && last.ended.elapsed() < last.pause();
        if self.last.borrow().as_ref().is_some_and(is_fresh) {
            return;
        }
        let began = Instant::now();
        let snapshot = read.await.map_err(failed);
        self.last.send_replace(Some(Outcome {
            snapshot,
            began,
            ended: Instant::now(),
            changes,
        }));
    }
}

impl Outcome {
    fn pause(&self) -> Duration {
        let pause = self.snapshot.as_ref().map(|snapshot| snapshot.pause);
        pause.unwrap_or_default().max(MIN_PAUSE)
    }

    /// Adds the snapshot's age, and the age by which a server that responds has replaced it.
    fn json(&self, asked_at: Instant) -> Result<Value, Refusal> {
        let snapshot = self.snapshot.as_ref().map_err(Clone::clone)?;
        // The age includes this read and the next one, which may take twice as long.
        let max_age = self.pause() + (self.ended - self.began) * 3 + POLL_DELAY;
        if self.began.elapsed() > max_age {
            return Err(no_response());
        }
        let mut json = snapshot.json.clone();
        // A browser knows when it has asked, but not how long the response was under way.
        json["age_seconds"] = asked_at.saturating_duration_since(self.began).as_secs_f64().into();
        json["max_age_seconds"] = max_age.as_secs_f64().into();
        json["pause_seconds"] = self.pause().as_secs().into();
        Ok(json)
    }
}

fn no_response() -> Refusal {
    (StatusCode::GATEWAY_TIMEOUT, "waiting for the server\n".to_owned())
}
