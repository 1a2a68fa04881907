//! Reads all that the page shows. Each lock is judged and searched before any list is cut.

use std::time::Duration;

use lock_runtime::LockError;
use serde_json::{Value, json};

use super::rows::MOST_LOCKS;
use super::search::Search;
use super::{Site, rows};
use crate::CliError;
use crate::held::Held;
use crate::hold_status::is_stuck;
use crate::queue::{MAX_SEARCHED, Overview, Unfinished, count_unfinished, scheduled_json};
use crate::schedules::{self, Scheduled};
use crate::server::Found;
use crate::watch::Oldest;

/// On average, one search makes Redis scan at most this many keys in a second.
const KEYS_PER_SECOND: u64 = 100_000;
/// On average, one search reads at most this many locks, jobs and schedules in a second.
const RECORDS_PER_SECOND: u64 = 5_000;

pub(super) struct Snapshot {
    pub(super) json: Value,
    /// How long the server should rest after this read. That depends on how much was read. The
    /// time that it took is no measure, because it includes any wait for the server.
    pub(super) pause: Duration,
}

/// Reads a snapshot. Unless `search` is empty, it includes what has that key or prefix.
pub(super) async fn read(site: &Site, search: &str) -> Result<Snapshot, CliError> {
    let server = &site.server;
    let mut search = (!search.is_empty()).then(|| Search::new(site, search));
    let mut oldest = Oldest::new(MOST_LOCKS);
    let mut stuck = Oldest::new(MOST_LOCKS);
    let visit = |held: Held| {
        if let Some(search) = &mut search {
            search.visit_lock(&held);
        }
        if is_stuck(&held.holder) {
            stuck.push(held.clone());
        }
        oldest.push(held);
    };
    let found = if server.can_scan() {
        server.scan("", visit).await?
    } else {
        server.visit_held("", visit).await?;
        let mut found = Found::default();
        found.namespaces = server.namespaces().await?;
        found
    };
    let (locks, lock_count) = oldest.finish();
    let (stuck, stuck_count) = stuck.finish();
    let namespaces = found.namespaces.clone();
    let scanned = found.scanned;
    let jobs = match Overview::read(server, namespaces.clone()).await {
        Err(CliError::Lock(LockError::Unsupported { .. })) => Overview::default(),
        jobs => jobs?,
    };
    let schedules = schedules::all(server, found).await?;
    let mut records = (lock_count + schedules.len()) as u64;
    for (_, counts) in &jobs.counts {
        records += count_unfinished(counts).min(MAX_SEARCHED);
    }
    let mut results = Value::Null;
    if let Some(mut search) = search {
        records += search.read_jobs(&jobs.counts).await?;
        results = search.finish(&namespaces, &schedules).await?;
    }

    let mut json = json!({
        "server": server.url,
        "namespace": server.named,
        "allow_changes": site.allow_changes,
        "lock_count": lock_count,
        "locks": rows::locks(&locks, &site.holder_ids),
        "stuck_lock_count": stuck_count,
        "stuck_locks": rows::locks(&stuck, &site.holder_ids),
        "queues": Value::from_iter(jobs.counts_json()),
        "jobs": Value::from_iter(jobs.unfinished.iter().map(Unfinished::json)),
        "scheduled_jobs": Value::from_iter(jobs.scheduled.iter().map(|(name, job)| scheduled_json(name, job))),
        "dead_letters": Value::from_iter(jobs.dead.iter().map(|(name, job)| rows::dead_letter(name, job))),
        "lists_schedules": server.can_scan(),
        "schedules": Value::from_iter(schedules.iter().map(Scheduled::json)),
        "found": results,
    });
    rows::escape(&mut json);
    let pause = Duration::from_millis(scanned * 1_000 / KEYS_PER_SECOND + records * 1_000 / RECORDS_PER_SECOND);
    Ok(Snapshot { json, pause })
}
