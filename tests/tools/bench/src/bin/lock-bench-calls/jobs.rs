//! Workloads for job workers. The client and each worker have their own manager, as if they were processes.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result};
use lock_runtime::jobs::Worker;
use lock_runtime::{LockError, LockManager, distributed_lock};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{Instant, sleep, sleep_until};

use crate::protocol::{BatchCall, JobPlan, JobWork};
use crate::{WORKER_WARM_UP, wait_for_driver};

/// The first jobs open connections and load scripts, so they are not measured.
const WARM_UP_JOBS: u32 = 4;
/// A limit for concurrent requests, so that none times out in a burst.
const AT_ONCE: usize = 100;

/// When each body ran.
static RUNS: Mutex<Vec<Instant>> = Mutex::new(Vec::new());

/// Returns the times that [`JobWork`] describes.
pub(crate) async fn run(plan: &JobPlan) -> Result<Vec<Duration>> {
    let client = LockManager::connect(&plan.client_url).await?;
    match plan.work {
        JobWork::OneKey { workers } => one_key(plan, &client, workers).await,
        JobWork::Latency => latency(plan, &client).await,
        JobWork::Throughput => throughput(plan, &client).await,
        JobWork::Batch { call, concurrency } => batch(plan, &client, call, concurrency).await,
        JobWork::Idle => idle(plan, &client).await,
        JobWork::HeldKeys { at_least } => held_keys(plan, &client, at_least).await,
    }
}

#[distributed_lock(key = "timed:<key>", on_conflict = "queue")]
async fn timed_job(key: u32) -> Result<(), LockError> {
    RUNS.lock().unwrap_or_else(PoisonError::into_inner).push(Instant::now());
    Ok(())
}

async fn one_key(plan: &JobPlan, client: &LockManager, count: u32) -> Result<Vec<Duration>> {
    let last = WARM_UP_JOBS + plan.jobs;
    enqueue(client, (0..last).map(|_| 0)).await?;
    let mut workers = Vec::new();
    for _ in 0..count {
        workers.push(worker(plan).await?);
    }
    spawn_blocking(wait_for_driver).await??;
    workers.into_iter().for_each(start);
    Ok(vec![(nth_run(last).await - nth_run(WARM_UP_JOBS).await) / plan.jobs])
}

async fn latency(plan: &JobPlan, client: &LockManager) -> Result<Vec<Duration>> {
    start(worker(plan).await?);
    sleep(WORKER_WARM_UP).await;
    spawn_blocking(wait_for_driver).await??;
    let mut times = Vec::new();
    for number in 1..=WARM_UP_JOBS + plan.jobs {
        let began = Instant::now();
        client.queue().enqueue(timed_job(number)).await?;
        let time = nth_run(number).await - began;
        times.extend((number > WARM_UP_JOBS).then_some(time));
        // The worker needs a few round trips to become idle again.
        sleep(time * 3 / 2).await;
    }
    times.sort_unstable();
    Ok(vec![*times.get(times.len() / 2).context("no job was measured")?])
}

async fn throughput(plan: &JobPlan, client: &LockManager) -> Result<Vec<Duration>> {
    enqueue(client, 0..WARM_UP_JOBS).await?;
    spawn_blocking(wait_for_driver).await??;
    let began = Instant::now();
    enqueue(client, (0..plan.jobs).map(|number| number % 300)).await?;
    let enqueuing = began.elapsed();
    // The worker stops gracefully, so that it leaves no job to the next round.
    let last = WARM_UP_JOBS + plan.jobs;
    let locks = LockManager::connect(&plan.worker_url).await?;
    locks.worker().concurrency(128).run_until(nth_run(last)).await?;
    locks.shutdown(Duration::from_secs(10)).await;
    let running = nth_run(last).await - nth_run(WARM_UP_JOBS).await;
    Ok(vec![enqueuing / plan.jobs, running / plan.jobs])
}

#[distributed_lock(key = "timed:<key>", on_conflict = "queue", coalesce)]
async fn coalescing_job(key: u32) -> Result<(), LockError> {
    Ok(())
}

async fn batch(
    plan: &JobPlan,
    client: &LockManager,
    call: BatchCall,
    concurrency: Option<usize>,
) -> Result<Vec<Duration>> {
    enqueue(client, 0..WARM_UP_JOBS).await?;
    let locks = LockManager::connect(&plan.worker_url).await?;
    let queue = client.queue();
    let keys: Vec<_> = (0..plan.jobs).map(|number| number % (plan.jobs / 4)).collect();
    spawn_blocking(wait_for_driver).await??;
    let began = Instant::now();
    match call {
        BatchCall::Single(at_once) => {
            for keys in keys.chunks(at_once) {
                let calls: JoinSet<_> = keys.iter().map(|key| queue.enqueue(timed_job(*key))).collect();
                calls.join_all().await.into_iter().try_for_each(|id| id.map(drop))?;
            }
        }
        BatchCall::All => drop(queue.enqueue_all(keys.into_iter().map(timed_job)).await?),
        BatchCall::AllCoalescing => drop(queue.enqueue_all(keys.into_iter().map(coalescing_job)).await?),
        BatchCall::AllDelayed => {
            let day = Duration::from_secs(86_400);
            drop(queue.enqueue_all(keys.into_iter().map(timed_job)).delay(day).await?);
        }
    }
    let storing = began.elapsed();
    spawn_blocking(wait_for_driver).await??;
    let began = Instant::now();
    if let Some(concurrency) = concurrency {
        let last = nth_run(WARM_UP_JOBS + plan.jobs);
        locks.worker().concurrency(concurrency).run_until(last).await?;
    }
    let running = began.elapsed();
    spawn_blocking(wait_for_driver).await??;
    Ok(vec![storing, running])
}

async fn idle(plan: &JobPlan, client: &LockManager) -> Result<Vec<Duration>> {
    enqueue(client, 0..plan.jobs).await?;
    start(worker(plan).await?.concurrency(128));
    nth_run(plan.jobs).await;
    // The last results, and the polls after them, are not the work of an idle worker.
    while client.queue().counts().await?.running > 0 {
        sleep(Duration::from_millis(100)).await;
    }
    sleep(Duration::from_secs(3)).await;
    spawn_blocking(wait_for_driver).await??;
    Ok(Vec::new())
}

async fn held_keys(plan: &JobPlan, client: &LockManager, at_least: Duration) -> Result<Vec<Duration>> {
    let guards = in_batches((0..plan.jobs).map(|key| client.lock(format!("timed:{key}")).acquire())).await?;
    enqueue(client, 0..plan.jobs).await?;
    start(worker(plan).await?);
    let (began, free_key) = (Instant::now(), plan.jobs);
    client.queue().enqueue(timed_job(free_key)).await?;
    let waited = nth_run(1).await - began;
    sleep_until(began + at_least).await;
    spawn_blocking(wait_for_driver).await??;
    let released = Instant::now();
    in_batches(guards.into_iter().map(lock_runtime::LockGuard::release)).await?;
    Ok(vec![waited, nth_run(plan.jobs + 1).await - released])
}

async fn worker(plan: &JobPlan) -> Result<Worker> {
    Ok(LockManager::connect(&plan.worker_url).await?.worker())
}

/// Runs the worker until the process ends.
fn start(worker: Worker) {
    tokio::spawn(async {
        if let Err(error) = worker.run_until(std::future::pending::<()>()).await {
            eprintln!("the worker failed: {error}");
            std::process::exit(1);
        }
    });
}

async fn enqueue(client: &LockManager, keys: impl Iterator<Item = u32>) -> Result<()> {
    let requests = keys.map(|key| {
        let queue = client.queue();
        async move { queue.enqueue(timed_job(key)).await }
    });
    in_batches(requests).await.map(drop)
}

async fn in_batches<T: Send + 'static>(
    mut requests: impl Iterator<Item = impl Future<Output = Result<T, LockError>> + Send + 'static>,
) -> Result<Vec<T>> {
    let mut replies = Vec::new();
    loop {
        let batch: JoinSet<_> = requests.by_ref().take(AT_ONCE).collect();
        if batch.is_empty() {
            return Ok(replies);
        }
        for reply in batch.join_all().await {
            replies.push(reply?);
        }
    }
}

/// Waits until `count` bodies have run, and returns when the last of them did.
async fn nth_run(count: u32) -> Instant {
    loop {
        if let Some(time) = RUNS
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .get(count as usize - 1)
        {
            return *time;
        }
        sleep(Duration::from_millis(10)).await;
    }
}
