//! Finds out when no job is left that a worker can run now.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use super::execute::{SUSPECT_ERROR, WorkerContext};
use crate::backend::BackendResult;
use crate::backend::jobs::{JobRecord, JobState, WORKER_STOPPED};
use crate::jobs::client::JobClient;

/// How often to look whether other workers have finished their jobs.
const INTERVAL: Duration = Duration::from_millis(100);
const JOBS_PER_PAGE: u32 = 1_000;

/// Returns when no job that this worker can run is due, running or waiting for its lock.
pub(super) async fn until_idle(context: Arc<WorkerContext>, client: JobClient) {
    let mut is_busy = context.is_busy.subscribe();
    loop {
        // This cannot fail, because `context` has the sender.
        drop(is_busy.wait_for(|is_busy| !is_busy).await);
        match is_idle(&context, &client).await {
            Ok(true) => return,
            Ok(false) => {}
            Err(failure) => client.record_failure(&failure),
        }
        drop(timeout(INTERVAL, is_busy.changed()).await);
    }
}

async fn is_idle(context: &WorkerContext, client: &JobClient) -> BackendResult<bool> {
    // `Due` comes last, because a job in any other state blocks the due jobs of its key.
    let states = [
        JobState::Retrying,
        JobState::Unsupported,
        JobState::Running,
        JobState::Due,
    ];
    let mut blocked_keys = HashSet::new();
    let mut out_of_reach = 0;
    for state in states {
        let first = out_of_reach;
        loop {
            let offset = out_of_reach - first;
            let page = client.request(move |store, timeout| store.list(state, offset, JOBS_PER_PAGE, timeout));
            let page = page.await?;
            if page.is_empty() {
                break;
            }
            for job in page {
                let is_retry = state == JobState::Retrying && has_failed(&job) && !context.has_postponed(job.id);
                match context.check(&job.payload) {
                    Ok(()) if !is_retry && !blocked_keys.contains(&job.group) => return Ok(false),
                    Err(reason) if matches!(state, JobState::Unsupported | JobState::Due) => {
                        context.record_not_run(job.id, &job.group, &job.payload, &reason);
                    }
                    Ok(()) | Err(_) => {}
                }
                if state != JobState::Due {
                    blocked_keys.insert(job.group);
                }
                out_of_reach += 1;
            }
        }
    }
    // The lists miss a job that changes its state between two of them. The counts do not.
    let counts = client.request(|store, timeout| store.count(timeout)).await?.counts;
    Ok(counts.retrying + counts.unsupported + counts.running + counts.due <= out_of_reach)
}

/// Returns false if a retrying job only takes turns, or has only lost its worker.
fn has_failed(job: &JobRecord) -> bool {
    match job.error.as_deref() {
        None | Some(SUSPECT_ERROR) => false,
        Some(error) => job.attempts_made > 0 || !error.starts_with(WORKER_STOPPED),
    }
}
