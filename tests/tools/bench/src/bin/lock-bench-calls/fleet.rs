//! Many managers in one process, each of which stands for a replica.

use std::future::pending;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, UNIX_EPOCH};

use anyhow::{Result, bail, ensure};
use lock_runtime::{LockError, LockManager, distributed_lock};
use tokio::task::{JoinSet, block_in_place};
use tokio::time::sleep;

use crate::closed_loop::wait_for_driver;
use crate::protocol::{FleetPlan, FleetWork};

const SECOND: Duration = Duration::from_secs(1);
const DAY: Duration = Duration::from_secs(24 * 60 * 60);
const PERIOD: Duration = Duration::from_secs(6);

static DONE: AtomicU64 = AtomicU64::new(0);

#[distributed_lock(key = "fleet", on_conflict = "queue")]
async fn job() -> Result<(), LockError> {
    body(Duration::ZERO).await
}

#[distributed_lock(key = "slow:<number>", on_conflict = "queue")]
async fn slow_job(number: u32, time: Duration) -> Result<(), LockError> {
    body(time).await
}

#[distributed_lock(key = "fleet", on_conflict = "queue", retry_delay = "100ms")]
async fn retried_job() -> Result<()> {
    static ATTEMPTS: AtomicU64 = AtomicU64::new(0);
    ensure!(ATTEMPTS.fetch_add(1, Ordering::Relaxed) % 2 == 1, "the first attempt");
    Ok(body(Duration::ZERO).await?)
}

async fn body(time: Duration) -> Result<(), LockError> {
    sleep(time).await;
    DONE.fetch_add(1, Ordering::Relaxed);
    Ok(())
}

pub(crate) async fn run(plan: &FleetPlan) -> Result<()> {
    let (mut replicas, mut tasks) = (Vec::new(), JoinSet::new());
    for _ in 0..plan.replicas {
        replicas.push(LockManager::connect(&plan.url).await?);
    }
    for locks in &replicas {
        start(plan.work, locks, &mut tasks);
        sleep(SECOND / 25).await;
    }
    let (first, queue) = (&replicas[0], replicas[0].queue());
    if plan.work == FleetWork::LongJob {
        queue.enqueue(slow_job(0, DAY)).await?;
    }
    sleep(plan.warm_up).await;
    if plan.work == FleetWork::Tick {
        // Begin a second before the next tick.
        let passed = (UNIX_EPOCH.elapsed()? + SECOND).as_secs_f64() % PERIOD.as_secs_f64();
        sleep(PERIOD - Duration::from_secs_f64(passed)).await;
    }
    block_in_place(wait_for_driver)?;
    let (began, before) = (Instant::now(), DONE.load(Ordering::Relaxed));
    match plan.work {
        FleetWork::Idle | FleetWork::LongJob => sleep(plan.time * 2).await,
        FleetWork::Hold => sleep(plan.time).await,
        FleetWork::Tick => sleep(PERIOD).await,
        FleetWork::Job => repeat(plan, SECOND / 4, |_| queue.enqueue(job())).await?,
        FleetWork::DelayedJob => repeat(plan, SECOND / 2, |_| queue.enqueue(job()).delay(SECOND / 5)).await?,
        FleetWork::RetriedJob => repeat(plan, SECOND / 2, |_| queue.enqueue(retried_job())).await?,
        FleetWork::OneSlot => {
            let enqueue = |number| {
                queue
                    .enqueue(slow_job(number, SECOND / 5))
                    .delay(SECOND / 5 * (number % 2))
            };
            repeat(plan, SECOND / 5, enqueue).await?;
        }
        FleetWork::Refusal => {
            let _guard = first.lock("held").acquire().await?;
            let call = async |_| {
                first.lock("held").try_acquire().await?;
                body(Duration::ZERO).await
            };
            repeat(plan, SECOND / 25, call).await?;
        }
        FleetWork::Purge => DONE.store(queue.purge(Duration::ZERO).await?, Ordering::Relaxed),
    }
    let units = match plan.work {
        FleetWork::Idle | FleetWork::LongJob => began.elapsed().as_secs(),
        _ => DONE.load(Ordering::Relaxed) - before,
    };
    if let Some(ended) = tasks.try_join_next() {
        bail!("a replica has stopped: {ended:?}");
    }
    block_in_place(wait_for_driver)?;
    println!("{units}");
    Ok(())
}

/// The pause keeps the requests out of each other's batches.
async fn repeat<T, F>(plan: &FleetPlan, pause: Duration, step: impl Fn(u32) -> F) -> Result<()>
where
    F: Future<Output = Result<T, LockError>>,
{
    let began = Instant::now();
    for number in (0..).take_while(|_| began.elapsed() < plan.time) {
        step(number).await?;
        sleep(pause).await;
    }
    Ok(())
}

fn start(work: FleetWork, locks: &LockManager, tasks: &mut JoinSet<Result<(), LockError>>) {
    match work {
        FleetWork::Idle | FleetWork::LongJob => {
            for number in 0..10 {
                tasks.spawn(
                    locks
                        .schedule(format!("daily:{number}"))
                        .every(DAY, |_| body(Duration::ZERO)),
                );
            }
            tasks.spawn(locks.election("leader").lead(|_| pending()));
            tasks.spawn(locks.worker().run_until(pending::<()>()))
        }
        // The polls of idle workers belong to the other scenario.
        FleetWork::Job | FleetWork::DelayedJob | FleetWork::RetriedJob => {
            tasks.spawn(locks.worker().poll_interval(DAY).run_until(pending::<()>()))
        }
        FleetWork::OneSlot => tasks.spawn(locks.worker().concurrency(1).run_until(pending::<()>())),
        FleetWork::Refusal | FleetWork::Purge => return,
        FleetWork::Tick => tasks.spawn(locks.schedule("tick").every(PERIOD, |_| body(SECOND * 2))),
        FleetWork::Hold => {
            let locks = locks.clone();
            tasks.spawn(async move {
                loop {
                    locks.lock("busy").wait(DAY).run(body(SECOND / 50)).await??;
                }
            })
        }
    };
}

/// Lets this file compile against a baseline that lacks these methods. Inherent methods win.
#[allow(dead_code, reason = "only such a baseline uses it")]
trait OlderApi {
    fn election(&self, key: impl Into<String>) -> lock_runtime::LockRequest;
    fn schedule(&self, key: impl Into<String>) -> lock_runtime::LockRequest;
}

impl OlderApi for LockManager {
    fn election(&self, key: impl Into<String>) -> lock_runtime::LockRequest {
        self.lock(key.into())
    }

    fn schedule(&self, key: impl Into<String>) -> lock_runtime::LockRequest {
        self.lock(key.into())
    }
}
