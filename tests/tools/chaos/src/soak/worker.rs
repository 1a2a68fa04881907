//! A worker process: runs jobs until it is killed, or its standard input ends.

use std::io::Read;
use std::time::Duration;

use anyhow::{Context, Result};
use lock_runtime::LockManager;
use tokio::sync::oneshot;

use super::flags::Work;
use super::log::Log;

/// The jobs of a killed worker are retried after this time.
const LEASE: Duration = Duration::from_secs(2);

#[tokio::main]
pub(crate) async fn run(work: &Work) -> Result<()> {
    // Poison jobs panic on purpose, so do not print that.
    std::panic::set_hook(Box::new(|_| {}));
    let log = Log::open(&work.log, work.worker).await?;
    let owner = format!("worker-{}", work.worker);
    let locks = LockManager::builder().url(&work.locks).owner(owner).connect().await?;
    let (end, ended) = oneshot::channel();
    std::thread::spawn(move || {
        let mut rest = Vec::new();
        // A read error also counts as the end of the input.
        let _ = std::io::stdin().read_to_end(&mut rest);
        end.send(())
    });
    let worker = locks.worker().state(log).job_ttl(LEASE);
    worker.run_until(ended).await.context("the worker")?;
    locks.shutdown(Duration::from_secs(1)).await;
    Ok(())
}
