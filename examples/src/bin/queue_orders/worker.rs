//! The worker. If the jobs are on a server, it is a separate process, so that it can really be
//! killed. With the in-memory backend, it is a task.

use std::env;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use lock_examples::Replica;
use lock_runtime::{LockError, LockManager};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::sleep;

use crate::Failure;

/// The environment variable that makes a process a worker. It contains the worker's name and the
/// parent's process id.
const ROLE: &str = "QUEUE_ORDERS_WORKER";
/// The job lease: how soon another worker may claim the job of a killed worker.
const LEASE: Duration = Duration::from_secs(2);

/// A worker that can be killed.
pub(crate) struct Worker {
    name: &'static str,
    locks: LockManager,
    life: Life,
}

enum Life {
    Task(JoinHandle<Result<(), LockError>>, oneshot::Sender<()>),
    /// The process stops when its standard input is closed.
    Process(Child),
}

impl Worker {
    /// Starts a worker for the job queue of `locks`.
    pub(crate) async fn start(locks: &LockManager, name: &'static str) -> Result<Self, Failure> {
        let life = if lock_examples::is_in_this_process() {
            let worker = Replica {
                name,
                locks: lock_examples::replica("queue-orders", std::process::id(), name)
                    .await?
                    .locks,
            };
            let (stop, stopped) = oneshot::channel();
            Life::Task(tokio::spawn(work(worker, stopped)), stop)
        } else {
            let role = format!("{name} {}", std::process::id());
            let child = Command::new(env::current_exe()?)
                .env(ROLE, role)
                .stdin(Stdio::piped())
                .spawn()?;
            Life::Process(child)
        };
        println!("   {name:<10} is started");
        let locks = locks.clone();
        Ok(Self { name, locks, life })
    }

    /// Waits until the worker holds this lock.
    pub(crate) async fn holds(&self, key: &str) -> Result<(), Failure> {
        while self
            .locks
            .inspect(key)
            .await?
            .is_none_or(|holder| holder.owner() != self.name)
        {
            sleep(Duration::from_millis(5)).await;
        }
        Ok(())
    }

    /// Kills the worker immediately, even in the middle of a job.
    pub(crate) async fn kill(&mut self) -> Result<(), Failure> {
        match &mut self.life {
            Life::Task(worker, _) => worker.abort(),
            Life::Process(worker) => {
                worker.kill()?;
                worker.wait()?;
            }
        }
        println!("   {:<10} is killed", self.name);
        Ok(())
    }

    /// Tells the worker to stop, and waits for it.
    pub(crate) async fn stop(self) -> Result<(), Failure> {
        match self.life {
            Life::Task(worker, stop) => {
                drop(stop);
                worker.await??;
            }
            Life::Process(mut worker) => {
                drop(worker.stdin.take());
                while worker.try_wait()?.is_none() {
                    sleep(Duration::from_millis(5)).await;
                }
            }
        }
        println!("   {:<10} has stopped", self.name);
        Ok(())
    }
}

/// Returns the worker's name and the parent's process id, if this process is a worker.
pub(crate) fn role() -> Option<(String, u32)> {
    let role = env::var(ROLE).ok()?;
    let (name, run) = role.split_once(' ')?;
    Some((name.to_owned(), run.parse().ok()?))
}

/// The entry point of a worker process.
pub(crate) async fn run((name, run): (String, u32)) -> Result<(), Failure> {
    // This leaks only once per process.
    let name: &'static str = name.leak();
    let worker = lock_examples::replica("queue-orders", run, name).await?;
    let (stop, stopped) = oneshot::channel();
    std::thread::spawn(move || {
        let ended = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
        // Stop on both end of input and a read error.
        drop((ended, stop));
    });
    let locks = worker.locks.clone();
    work(worker, stopped).await?;
    locks.shutdown(Duration::from_secs(1)).await;
    Ok(())
}

/// Runs jobs until `stopped` completes.
async fn work(replica: Replica, stopped: oneshot::Receiver<()>) -> Result<(), LockError> {
    let locks = replica.locks.clone();
    locks.worker().state(replica).job_ttl(LEASE).run_until(stopped).await
}
