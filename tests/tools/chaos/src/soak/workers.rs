//! The worker processes: started, killed at random, and replaced.

use std::collections::HashMap;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Result, ensure};
use lock_tests::process::Owned;

use super::flags::Plan;
use super::log::Log;
use crate::revisions::{Revision, Revisions};

pub(crate) struct Workers {
    revisions: Revisions,
    locks: String,
    log_url: String,
    log: Log,
    alive: Vec<(u32, Owned)>,
    started: u32,
    /// The revision of each worker, also of those that have died.
    revision_of: HashMap<u32, Revision>,
    /// The number of workers that were killed.
    pub(crate) kills: u32,
    /// The number of workers that a job has crashed.
    pub(crate) crashes: u32,
}

impl Workers {
    pub(crate) fn start(plan: &Plan, locks: String, log_url: String, log: Log) -> Result<Self> {
        let mut workers = Self {
            revisions: plan.revisions.clone(),
            locks,
            log_url,
            log,
            alive: Vec::new(),
            started: 0,
            revision_of: HashMap::new(),
            kills: 0,
            crashes: 0,
        };
        for revision in plan.revisions.alternate().take(plan.workers as usize) {
            workers.add(revision)?;
        }
        Ok(workers)
    }

    pub(crate) fn revision_of(&self, worker: u32) -> Revision {
        self.revision_of[&worker]
    }

    fn add(&mut self, revision: Revision) -> Result<()> {
        self.started += 1;
        let worker = self.started;
        self.revision_of.insert(worker, revision);
        let mut command = self.revisions.command(revision)?;
        command.args([
            "worker",
            "--locks",
            &self.locks,
            "--log",
            &self.log_url,
            "--worker",
            &worker.to_string(),
        ]);
        command.stdin(Stdio::piped());
        self.alive.push((worker, Owned::spawn(command)));
        Ok(())
    }

    /// Kills a random worker, and starts another.
    pub(crate) async fn kill_one(&mut self) -> Result<()> {
        self.kill(fastrand::usize(..self.alive.len())).await
    }

    /// Kills the workers that have asked to be killed in the middle of a job.
    pub(crate) async fn kill_victims(&mut self) -> Result<()> {
        while let Some(victim) = self.log.next_victim().await? {
            if let Some(index) = self.alive.iter().position(|(worker, _)| *worker == victim) {
                self.kill(index).await?;
            }
        }
        Ok(())
    }

    async fn kill(&mut self, index: usize) -> Result<()> {
        let (worker, mut process) = self.alive.swap_remove(index);
        process.kill();
        self.kills += 1;
        self.log.killed(worker).await?;
        self.add(self.revision_of(worker))
    }

    /// Replaces the workers that have crashed.
    pub(crate) async fn replace_crashed(&mut self) -> Result<()> {
        for index in (0..self.alive.len()).rev() {
            let Some(status) = self.alive[index].1.ended() else {
                continue;
            };
            // A poison job aborts its worker with a signal. Any other exit is a bug.
            ensure!(status.code().is_none(), "a worker ended by itself: {status}");
            let (worker, _) = self.alive.swap_remove(index);
            self.crashes += 1;
            self.log.killed(worker).await?;
            self.add(self.revision_of(worker))?;
        }
        Ok(())
    }

    /// Stops all workers, and waits for them to exit.
    pub(crate) async fn stop(&mut self) -> Result<()> {
        for (_, process) in &mut self.alive {
            drop(process.child().stdin.take());
        }
        for (worker, process) in &mut self.alive {
            lock_tests::eventually("a worker that was stopped exits", Duration::from_secs(20), async || {
                process.ended().is_some()
            })
            .await;
            ensure!(
                process.ended().is_some_and(|status| status.success()),
                "the worker {worker} failed"
            );
        }
        Ok(())
    }
}
