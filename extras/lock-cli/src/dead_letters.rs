//! Finds the dead letters that `queue purge` and `queue retry --all` change.

use std::collections::BTreeMap;

use lock_runtime::admin;
use lock_runtime::jobs::Queue;

use crate::output::quoted;
use crate::server::Server;
use crate::{CliError, confirm, one_namespace};

/// The dead letters of one namespace.
pub(crate) struct DeadLetters {
    pub(crate) namespace: String,
    /// The server's time in Unix milliseconds. The change uses it as "now", so it leaves out jobs
    /// that die while the prompt is open.
    pub(crate) counted_at: u64,
    count: u64,
}

impl DeadLetters {
    /// Fails if several namespaces have dead letters.
    pub(crate) async fn find(queues: &BTreeMap<String, Queue>) -> Result<Option<Self>, CliError> {
        let mut found = Vec::new();
        for (namespace, queue) in queues {
            let (counts, counted_at) = admin::counts_and_time(queue).await?;
            if counts.dead > 0 {
                found.push(Self {
                    namespace: namespace.clone(),
                    counted_at,
                    count: counts.dead,
                });
            }
        }
        one_namespace::choose(found, |dead| &dead.namespace, "there are dead letters")
    }

    /// Asks `question`. `action` completes the hint "pass `--yes` to …".
    pub(crate) fn confirm(&self, server: &Server, action: &str, question: &str) -> Result<bool, CliError> {
        let count = self.count;
        let namespace = quoted(&self.namespace);
        let found = format!("{} has dead letters ({count} in the namespace {namespace})", server.url);
        confirm::ask(action, &format!("{found}. {question}"))
    }
}
