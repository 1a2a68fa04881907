//! The worker processes: started, killed at random, and replaced.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lock_tests::process::{self, Owned};

use super::log::Log;

pub(crate) struct Workers {
    locks: String,
    log_url: String,
    log: Log,
    alive: Vec<(u32, Owned)>,
    started: u32,
    /// The number of workers that were killed.
    pub(crate) kills: u32,
    /// The number of workers that a job has crashed.
    pub(crate) crashes: u32,
}

impl Workers {
    pub(crate) fn start(count: u32, locks: String, log_url: String, log: Log) -> Result<Self> {
        let mut workers = Self {
            locks,
            log_url,
            log,
            alive: Vec::new(),
            started: 0,
            kills: 0,
            crashes: 0,
        };
        for _ in 0..count {
            workers.add()?;
        }
        Ok(workers)
    }

    fn add(&mut self) -> Result<()> {
        self.started += 1;
        let worker = self.started;
        let program = std::env::current_exe().context("this program's own path")?;
        let mut command = process::command(program);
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
        self.add()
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
            self.add()?;
        }
        Ok(())
    }

    /// Stops all workers, and waits for them to exit.
    pub(crate) async fn stop(mut self) -> Result<()> {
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
