//! `queue cancel --all`: deletes the waiting jobs of one namespace.

use std::collections::BTreeMap;

use futures_util::future::try_join_all;
use lock_runtime::jobs::JobState::Running;
use lock_runtime::jobs::{JobId, Queue};
use lock_runtime::{LockError, admin};

use crate::output::quoted;
use crate::server::Server;
use crate::{CliError, confirm, one_namespace};

const CONCURRENT_REQUESTS: usize = 100;

/// The jobs of one namespace that are neither running nor dead. They are listed before the prompt,
/// so that later jobs are kept. A later `coalesce` call that joins a listed job goes with it.
pub(crate) struct Backlog {
    pub(crate) namespace: String,
    job_ids: Vec<JobId>,
}

impl Backlog {
    /// Fails if several namespaces have waiting jobs.
    pub(crate) async fn find(queues: &BTreeMap<String, Queue>) -> Result<Option<Self>, CliError> {
        let mut found = Vec::new();
        for (namespace, queue) in queues {
            if !queue.list(Running, 0, 1).await?.is_empty() {
                let namespace = quoted(namespace);
                eprintln!("some jobs in {namespace} have started; they are kept, even if their worker has died");
            }
            let job_ids = admin::waiting_jobs(queue).await?;
            if !job_ids.is_empty() {
                let namespace = namespace.clone();
                found.push(Self { namespace, job_ids });
            }
        }
        one_namespace::choose(found, |backlog| &backlog.namespace, "there are waiting jobs")
    }

    pub(crate) fn confirm(&self, server: &Server) -> Result<bool, CliError> {
        let url = &server.url;
        let count = self.job_ids.len();
        let namespace = quoted(&self.namespace);
        let found = format!("{url} has waiting or scheduled jobs ({count} in the namespace {namespace})");
        confirm::ask("delete the jobs", &format!("{found}. Permanently delete all of them?"))
    }

    /// Returns the number of cancelled jobs.
    pub(crate) async fn cancel(&self, queue: &Queue) -> Result<u64, LockError> {
        let mut count = 0;
        // The last job goes first. Otherwise each deletion would let a worker start the next job.
        for job_ids in self.job_ids.rchunks(CONCURRENT_REQUESTS) {
            let requests = job_ids.iter().rev().map(|job_id| admin::cancel_waiting(queue, *job_id));
            let results = try_join_all(requests)
                .await
                .inspect_err(|_| eprintln!("at least {count} deleted; run the command again for the rest"))?;
            count += results.into_iter().filter(|is_cancelled| *is_cancelled).count();
        }
        if let started @ 1.. = self.job_ids.len() - count {
            eprintln!("{started} not deleted, because they have started or ended in the meantime");
        }
        Ok(count as u64)
    }
}
