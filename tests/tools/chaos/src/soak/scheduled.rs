//! Jobs that are enqueued for a later time. All processes are on one machine, so they share the server's clock.

use std::collections::HashSet;
use std::time::{Duration, SystemTime};

use anyhow::Result;
use futures_util::future::try_join_all;
use lock_runtime::LockManager;

use super::check::CallId;
use super::flags::Plan;
use super::functions::remind;
use super::log::{Event, Log};

/// While workers are killed, there is one scheduled job for this many other jobs.
const JOBS_PER_DELAYED: u32 = 10;
/// The jobs for idle workers. They are so few that none has to wait for a slot.
const WHILE_IDLE: u32 = 40;

/// Scheduled jobs, each with the earliest time at which it may start.
pub(crate) struct Scheduled(Vec<(CallId, SystemTime)>);

#[derive(Default)]
pub(crate) struct Punctuality {
    pub(crate) jobs: usize,
    /// Jobs that started before their time.
    pub(crate) early: u64,
    /// Jobs that never completed.
    pub(crate) lost: u64,
    /// The longest time from when a job was due to its first start.
    pub(crate) lateness: Duration,
}

impl Scheduled {
    /// Enqueues jobs that become due while workers are killed. About half of them share a key with the other jobs.
    /// The rest have free keys, because a busy key would hide that a job is early.
    pub(crate) async fn under_load(plan: &Plan, locks: &LockManager, log: &Log) -> Result<Self> {
        let numbers = plan.calls + 1..=plan.calls + plan.calls.div_ceil(JOBS_PER_DELAYED);
        let jobs = numbers.map(|number| (fastrand::u32(..2 * plan.keys), number));
        Self::enqueue(locks, log, jobs, 5 * plan.kill_every.min(Duration::from_secs(2))).await
    }

    /// Enqueues jobs that each have a key of their own.
    pub(crate) async fn while_idle(plan: &Plan, locks: &LockManager, log: &Log) -> Result<Self> {
        let jobs = (0..WHILE_IDLE).map(|index| (2 * plan.keys + index, 1));
        Self::enqueue(locks, log, jobs, Duration::from_secs(2)).await
    }

    /// Enqueues each job at a random time within `period`, with a random delay of up to `period`.
    async fn enqueue(
        locks: &LockManager,
        log: &Log,
        jobs: impl Iterator<Item = CallId>,
        period: Duration,
    ) -> Result<Self> {
        let enqueue = async |(key, number)| {
            tokio::time::sleep(period.mul_f64(fastrand::f64())).await;
            let delay = period.mul_f64(fastrand::f64());
            let due = SystemTime::now() + delay;
            let request = locks.queue().enqueue(remind(log, key, number));
            match fastrand::bool() {
                true => request.delay(delay).await?,
                false => request.at(due).await?,
            };
            Ok(((key, number), due))
        };
        try_join_all(jobs.map(enqueue)).await.map(Self)
    }

    pub(crate) async fn check(&self, log: &Log, events: &[Event]) -> Result<Punctuality> {
        let ended = events.iter().filter_map(|event| match *event {
            Event::Ended { key, number, .. } => Some((key, number)),
            _ => None,
        });
        let ended: HashSet<CallId> = ended.collect();
        let mut found = Punctuality::default();
        for &((key, number), due) in &self.0 {
            found.jobs += 1;
            found.lost += u64::from(!ended.contains(&(key, number)));
            if let Some(start) = log.first_start(key, number).await? {
                found.early += u64::from(start < due);
                found.lateness = found.lateness.max(start.duration_since(due).unwrap_or_default());
            }
        }
        Ok(found)
    }
}
