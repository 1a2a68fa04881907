//! Measures the time from the end of a body to the start of the next one in another process.
//!
//! The holder starts the waiter, and writes `held` to make it acquire. The waiter replies with the
//! time at which its body started.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{ChildStdin, ChildStdout, Command};

use super::{ready, send};
use crate::clients::Client;
use crate::clock::{micros, now};
use crate::protocol::{Aborted, Outcome, Task, Workload};

const KEY: u32 = 2000;

pub(super) async fn holder(client: &impl Client, workload: &Workload, warm: u32, times: u32) -> Result<Outcome> {
    let mut child = Command::new(std::env::current_exe()?)
        .arg("work")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .context("the process that waits")?;
    let mut input = child.stdin.take().context("a pipe")?;
    let mut output = BufReader::new(child.stdout.take().context("a pipe")?).lines();
    let order = Workload {
        task: Task::Wait,
        ..workload.clone()
    };
    input.write_all(serde_json::to_string(&order)?.as_bytes()).await?;
    input.write_all(b"\n").await?;
    Aborted::check(output.next_line().await?.context("the other process is ready")?)?;

    for _ in 0..warm {
        once(client, workload, &mut input, &mut output).await?;
    }
    let started = ready().await?;
    let mut samples = Vec::with_capacity(times as usize);
    for _ in 0..times {
        samples.push(once(client, workload, &mut input, &mut output).await?);
    }
    let outcome = started.over(samples);
    // The waiter exits when its input is closed.
    drop(input);
    child.wait().await?;
    Ok(outcome)
}

async fn once(
    client: &impl Client,
    workload: &Workload,
    input: &mut ChildStdin,
    output: &mut Lines<BufReader<ChildStdout>>,
) -> Result<f64> {
    let (mut left, mut written) = (0, Ok(()));
    client
        .enter(KEY, async {
            written = input.write_all(b"held\n").await;
            tokio::time::sleep(workload.time_to_enqueue() + Duration::from_micros(fastrand::u64(3000..9000))).await;
            left = now();
        })
        .await?;
    written?;
    let entered: u64 = Aborted::check(output.next_line().await?.context("the other process")?)?.parse()?;
    Ok(micros(left, entered))
}

pub(super) async fn waiter(client: &impl Client) -> Result<Outcome> {
    send(&"ready")?;
    let mut orders = BufReader::new(tokio_stdin()?).lines();
    while orders.next_line().await?.is_some() {
        let mut entered = 0;
        client
            .enter(KEY, async {
                entered = now();
            })
            .await?;
        send(&entered)?;
    }
    Ok(Outcome::default())
}

/// Standard input as an async pipe. `tokio::io::stdin` would add a thread switch to each line.
fn tokio_stdin() -> Result<tokio::net::unix::pipe::Receiver> {
    use std::os::fd::AsFd as _;
    let pipe = std::io::stdin().as_fd().try_clone_to_owned()?;
    Ok(tokio::net::unix::pipe::Receiver::from_owned_fd(pipe)?)
}
