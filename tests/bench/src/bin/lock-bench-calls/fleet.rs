//! Many managers in one process, each of which stands for a replica.

use std::future::pending;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, UNIX_EPOCH};

use anyhow::{Result, bail};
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
    sleep(SECOND * 4).await;
    if plan.work == FleetWork::Tick {
        // Begin a second before the next tick.
        let passed = (UNIX_EPOCH.elapsed()? + SECOND).as_secs_f64() % PERIOD.as_secs_f64();
        sleep(PERIOD - Duration::from_secs_f64(passed)).await;
    }
    block_in_place(wait_for_driver)?;
    let (began, before) = (Instant::now(), DONE.load(Ordering::Relaxed));
    match plan.work {
        FleetWork::Idle => sleep(plan.time * 2).await,
        FleetWork::Hold => sleep(plan.time).await,
        FleetWork::Tick => sleep(PERIOD).await,
        FleetWork::Job => {
            while began.elapsed() < plan.time {
                replicas[0].queue().enqueue(job()).await?;
                sleep(SECOND / 4).await;
            }
        }
    }
    let units = match plan.work {
        FleetWork::Idle => began.elapsed().as_secs(),
        _ => DONE.load(Ordering::Relaxed) - before,
    };
    if let Some(ended) = tasks.try_join_next() {
        bail!("a replica has stopped: {ended:?}");
    }
    block_in_place(wait_for_driver)?;
    println!("{units}");
    Ok(())
}

fn start(work: FleetWork, locks: &LockManager, tasks: &mut JoinSet<Result<(), LockError>>) {
    match work {
        FleetWork::Idle => {
            for number in 0..10 {
                tasks.spawn(
                    locks
                        .lock(format!("daily:{number}"))
                        .every(DAY, |_| body(Duration::ZERO)),
                );
            }
            tasks.spawn(locks.lock("leader").lead(|_| pending()));
            tasks.spawn(locks.worker().run_until(pending::<()>()))
        }
        // The polls of idle workers belong to the other scenario.
        FleetWork::Job => tasks.spawn(locks.worker().poll_interval(DAY).run_until(pending::<()>())),
        FleetWork::Tick => tasks.spawn(locks.lock("tick").every(PERIOD, |_| body(SECOND * 2))),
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
