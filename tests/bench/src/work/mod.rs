//! The worker process. It reads its input, warms up, waits for the start time, and prints its
//! outcome.

mod contended;

mod handoff;
mod renewal;
mod sequential;
mod warnings;

use std::io::{BufRead, Write};

use std::time::Duration;

use anyhow::{Context, Result, bail};
use serde::Serialize;

use crate::clients::{self, Client, DistributedLock, Guards, Ours, Raw, RawMajority};
use crate::clock;
use crate::protocol::{Aborted, Kind, Outcome, Task, Workload};

pub(crate) use sequential::repeat_until;

/// Runs the worker. An error of the workload is sent to the driver, which reports it in the scenario.
pub(crate) fn main() -> Result<()> {
    let workload: Workload = serde_json::from_str(&line()?).context("a workload")?;

    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    // Run as a task, as calls in a service do. With `block_on`, each reply would have to wake
    // another thread.
    let outcome = runtime.block_on(runtime.spawn(dispatch(workload)));
    // Do not wait, because some clients leave tasks behind that wait for a server.
    runtime.shutdown_background();
    match outcome? {
        Ok(outcome) => send(&outcome),
        Err(error) => send(&Aborted {
            error: format!("{error:#}"),
        }),
    }
}

async fn dispatch(workload: Workload) -> Result<Outcome> {
    let servers = workload.servers.as_slice();
    let first = servers.first().context("a server")?.clone();
    if let Task::Renewal { .. } = workload.task {
        return renewal::hold(&workload).await;
    }
    match workload.client {
        Kind::Raw if servers.len() > 1 => run(RawMajority::open(servers, workload.rtt).await?, &workload).await,
        Kind::Raw => run(Raw::open(&first, workload.rtt).await?, &workload).await,
        Kind::Ours => run(Ours::open(servers, true).await?, &workload).await,
        Kind::OursWithoutHandOff => run(Ours::open(servers, false).await?, &workload).await,
        kind @ (Kind::OursByHand | Kind::OursWithPermits | Kind::OursSharedKeys | Kind::OursSharedKey) => {
            run(Guards::open(servers, kind).await?, &workload).await
        }
        Kind::Rslock => run(clients::Rslock::open(servers, None), &workload).await,
        Kind::RslockTuned => {
            let pause = Duration::from_millis(10);
            run(clients::Rslock::open(servers, Some(pause)), &workload).await
        }
        Kind::DistributedLock => run(DistributedLock::open(servers).await?, &workload).await,
    }
}

async fn run<C: Client>(client: C, workload: &Workload) -> Result<Outcome> {
    match &workload.task {
        Task::Sequential { warm, cycles } => sequential::sequential(&client, *warm, *cycles).await,
        Task::OwnKeys { tasks, time } => sequential::concurrent(client, *tasks, *time).await,
        Task::OneKey {
            tasks,
            each,
            body_microseconds,
        } => {
            let body = Duration::from_micros(*body_microseconds);
            contended::one_key(client, *tasks, *each, body).await
        }
        Task::HandOff { warm, times } => handoff::holder(&client, workload, *warm, *times).await,
        Task::Wait => handoff::waiter(&client).await,
        other => bail!("{other:?} needs no client of one library"),
    }
}

/// Reports that the worker is ready, and waits for the start time.
async fn ready() -> Result<Started> {
    // Blocking on stdin is harmless here, because the measurement has not started yet.
    let begin: u64 = {
        send(&"ready")?;
        line()?.trim().parse().context("a moment to begin at")?
    };
    let left = Duration::from_nanos(begin.saturating_sub(clock::now()));
    if !left.is_zero() {
        tokio::time::sleep(left).await;
    }
    Ok(Started {
        at: clock::now(),
        processor: clock::processor(),
    })
}

/// The clock and the CPU time at the start of the measurement.
struct Started {
    at: u64,
    processor: u64,
}

impl Started {
    fn over(&self, samples: Vec<f64>) -> Outcome {
        Outcome {
            wall: clock::now() - self.at,
            processor: clock::processor() - self.processor,
            count: samples.len() as u64,
            samples,
            ..Outcome::default()
        }
    }
}

fn line() -> Result<String> {
    let mut line = String::new();
    let read = std::io::stdin().lock().read_line(&mut line)?;
    if read == 0 {
        bail!("the driver has closed the input");
    }
    Ok(line)
}

fn send(what: &impl Serialize) -> Result<()> {
    let mut output = std::io::stdout().lock();
    serde_json::to_writer(&mut output, what)?;
    output.write_all(b"\n")?;
    Ok(output.flush()?)
}

/// Runs `make` on many tasks, and collects their results.
async fn on_tasks<T, F>(tasks: u32, make: impl Fn(u32) -> F) -> Result<Vec<T>>
where
    T: Send + 'static,
    F: Future<Output = Result<T>> + Send + 'static,
{
    let mut set = tokio::task::JoinSet::new();
    for task in 0..tasks {
        set.spawn(make(task));
    }
    let mut all = Vec::new();
    while let Some(one) = set.join_next().await {
        all.push(one??);
    }
    Ok(all)
}
