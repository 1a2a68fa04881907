//! Lists that fail halfway, and are resumed from their error. Only jobs in doubt may run twice.

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use futures_util::future::try_join_all;
use lock_runtime::{LockError, LockManager};
use lock_tests::Proxy;

use super::functions::{SoakError, list_item};
use super::log::Log;

/// These make five batches.
const JOBS: u32 = 40;
const JOB_BYTES: usize = 60_000;
/// The fault comes with the batch of this job.
const FAULTY_JOB: u32 = 20;

#[derive(Clone, Copy)]
enum Fault {
    RequestHangs,
    ReplyIsLost,
    Shutdown,
}

/// For each list, the positions of the jobs that were in doubt.
pub(crate) struct ResumedLists(Vec<std::ops::Range<u32>>);

#[derive(Default)]
pub(crate) struct ListFindings {
    pub(crate) lists: usize,
    pub(crate) in_doubt: usize,
    /// Jobs that never ran, or ran twice without having been in doubt.
    pub(crate) wrong: u64,
}

impl ResumedLists {
    /// `port` is that of `url`, if one proxy can stand for all of its servers.
    pub(crate) async fn enqueue(locks: &LockManager, log: &Log, url: &str, port: Option<u16>) -> Result<Self> {
        let faults = match port {
            Some(_) => &[Fault::Shutdown, Fault::RequestHangs, Fault::ReplyIsLost][..],
            None => &[Fault::Shutdown],
        };
        let resume = async |(list, fault): (u32, &Fault)| {
            let error = fail(list, *fault, log, url, port).await?;
            let first = u32::try_from(error.enqueued_jobs().len())?;
            locks.queue().enqueue_all(calls(log, list, first)).await?;
            Ok(first..first + u32::try_from(error.jobs_in_doubt())?)
        };
        try_join_all((0..).zip(faults).map(resume)).await.map(Self)
    }

    pub(crate) async fn check(&self, log: &Log) -> Result<ListFindings> {
        let mut found = ListFindings::default();
        for (list, in_doubt) in (0..).zip(&self.0) {
            found.lists += 1;
            found.in_doubt += in_doubt.len();
            let runs = log.list_runs(list).await?;
            for job in 0..JOBS {
                let count = runs.iter().filter(|run| **run == job.to_string()).count();
                let most = if in_doubt.contains(&job) { 2 } else { 1 };
                found.wrong += u64::from(!(1..=most).contains(&count));
            }
        }
        Ok(found)
    }
}

fn calls(log: &Log, list: u32, first: u32) -> impl Iterator<Item = impl Future<Output = Result<(), SoakError>>> {
    (first..JOBS).map(move |job| list_item(log, list, job, "x".repeat(JOB_BYTES)))
}

/// Enqueues a list with a manager of its own, which meets the fault.
async fn fail(list: u32, fault: Fault, log: &Log, url: &str, port: Option<u16>) -> Result<LockError> {
    let proxy = port.map(Proxy::to_port);
    let url = match (&proxy, port) {
        (Some(proxy), Some(port)) => url.replace(&format!(":{port}"), &format!(":{}", proxy.port())),
        _ => url.to_owned(),
    };
    let producer = LockManager::connect(url).await?;
    let marker = format!("item:{list}:{FAULTY_JOB}");
    match (fault, &proxy) {
        (Fault::RequestHangs, Some(proxy)) => proxy.freeze_before_the(1, &marker),
        (Fault::ReplyIsLost, Some(proxy)) => proxy.freeze_after_the(1, &marker),
        _ => {}
    }
    let shut_down = async {
        if let Fault::Shutdown = fault {
            producer.shutdown(Duration::ZERO).await;
        }
    };
    let (result, ()) = tokio::join!(biased; producer.queue().enqueue_all(calls(log, list, 0)), shut_down);
    proxy.iter().for_each(Proxy::thaw);
    // This waits for the withdrawal.
    producer.shutdown(Duration::ZERO).await;
    let Err(error) = result else {
        bail!("list {list} has not failed");
    };
    ensure!(error.is_unavailable(), "list {list} has failed otherwise: {error}");
    Ok(error)
}
