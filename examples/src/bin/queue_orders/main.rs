//! A request that finds the lock held enqueues a job. A worker runs the jobs later, in order and at
//! least once, even though a worker is killed along the way.
//!
//! `cargo run --bin queue_orders` needs no server. With a server, the worker is a separate process:
//! `LOCK_URL=redis://127.0.0.1:6379 cargo run --bin queue_orders`

mod orders;
mod worker;

use std::error::Error;
use std::process::ExitCode;
use std::time::Duration;

use lock_examples::Replica;
use lock_runtime::jobs::{JobOutcome, JobState, Outcome, Ticket};
use tokio::time::{sleep, timeout};

use crate::orders::{Change, TABLE, change};
use crate::worker::Worker;

type Failure = Box<dyn Error + Send + Sync>;

const ORDER: u64 = 7;
/// Much longer than the whole example takes.
const LONGEST: Duration = Duration::from_secs(60);

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let told = async {
        match worker::role() {
            Some(role) => worker::run(role).await,
            None => run().await,
        }
    };
    match timeout(LONGEST, told).await.unwrap_or_else(|late| Err(late.into())) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            eprintln!("\nThis went wrong: {failure}");
            ExitCode::FAILURE
        }
    }
}

async fn run() -> Result<(), Failure> {
    println!("Two web replicas of a shop get requests for one order, and one worker does what had to wait.");
    let [first, second, third] = lock_examples::replicas("queue-orders").await?;
    let (web_1, web_2) = (named(first, "web-1"), named(second, "web-2"));
    let locks = third.locks.clone();

    println!("1. web-1 packs the order; meanwhile, web-2 enqueues a job for each of its requests.");
    let packing = tokio::spawn(async move { request(&web_1, Change::Pack).await.map(|_| web_1) });
    while locks.inspect(format!("order:{ORDER}")).await?.is_none() {
        sleep(Duration::from_millis(5)).await;
    }
    let mut stored = Vec::new();
    for change in [
        Change::Note("leave it at the door".to_owned()),
        Change::Wrap {
            colour: "red".to_owned(),
        },
        Change::Address("1 Nowhere Street".to_owned()),
        Change::Note("ring twice".to_owned()),
    ] {
        let ticket = request(&web_2, change.clone()).await?;
        stored.push((change, ticket.ok_or("the order was free")?));
    }

    println!(
        "\n2. The worker runs them one after the other, as soon as the order is free. It is killed in the second one."
    );
    let mut worker = Worker::start(&locks, "worker-a").await?;
    packing.await??;
    worker.holds(TABLE).await?;
    worker.kill().await?;

    println!("\n3. Another worker takes over: the interrupted job runs again, and the later jobs wait for it.");
    let worker = Worker::start(&locks, "worker-b").await?;
    let queue = locks.queue();
    let mut ends = Vec::new();
    for (change, ticket) in stored {
        ends.push((change, ticket, queue.wait(ticket).await?));
    }
    worker.stop().await?;

    println!("\n4. What became of each:");
    for (change, ticket, end) in &ends {
        match end {
            JobOutcome::Done => println!("   {ticket}  done               {change}"),
            JobOutcome::Dead { cause, error } => {
                println!("   {ticket}  is a dead letter   {change}: {cause}: {error}");
            }
            other => return Err(format!("{change} ended as {other:?}").into()),
        }
    }
    let dead = queue.list(JobState::Dead, 0, 10).await?;
    let [letter] = dead.as_slice() else {
        return Err(format!("there are {} dead letters, not one", dead.len()).into());
    };
    queue.cancel(letter.ticket()).await?;
    println!("   An operator has read the dead letter, and put it away.");

    let done = ends.iter().filter(|(_, _, end)| *end == JobOutcome::Done).count();
    let left = queue.counts().await?;
    if (done, left.due + left.delayed + left.running + left.dead) == (3, 0) {
        println!("\nAll as it should be.");
        Ok(())
    } else {
        Err(format!("{done} jobs are done, not three, or some are left: {left:?}").into())
    }
}

/// Acts like an HTTP handler: responds with 200 if the change was made, or with 202 and a ticket if
/// a job was enqueued.
async fn request(web: &Replica, asked: Change) -> Result<Option<Ticket>, Failure> {
    let what = asked.to_string();
    match change(web, ORDER, asked).await? {
        Outcome::Done(()) => {
            web.says(format_args!("answers 200: {what}"));
            Ok(None)
        }
        Outcome::Queued(ticket) => {
            web.says(format_args!("answers 202: {what}, later, as {ticket}"));
            Ok(Some(ticket))
        }
    }
}

fn named(replica: Replica, name: &'static str) -> Replica {
    Replica { name, ..replica }
}
