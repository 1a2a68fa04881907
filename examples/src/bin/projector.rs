//! Leader election: one of three replicas copies events into a report. When it stops, another
//! replica takes over.
//!
//! `cargo run --bin projector`, or with a server:
//! `LOCK_URL=redis://127.0.0.1:6379 cargo run --bin projector`

use std::error::Error;
use std::process::ExitCode;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use lock_examples::Replica;
use lock_runtime::{Fence, Lease, LockError};
use tokio::time::sleep;

const EVENTS: usize = 9;
/// The number of rows after which a deploy stops the leader.
const ROWS_PER_DEPLOY: usize = 3;

/// The report, which would be a table in production. Each row has an event number and its writer's
/// fencing token.
static REPORT: Mutex<Vec<(usize, Fence)>> = Mutex::new(Vec::new());

/// Writes the next row, unless a later leader has written one. Returns the number of rows.
fn write_next(lease: &Lease) -> usize {
    let mut report = REPORT.lock().unwrap_or_else(PoisonError::into_inner);
    if report.last().is_none_or(|(_, fence)| *fence <= lease.fence()) && report.len() < EVENTS {
        let event = report.len() + 1;
        report.push((event, lease.fence()));
    }
    report.len()
}

/// Continues from the last row of the report, no matter which replica wrote it.
async fn project(replica: &Replica, lease: Lease) {
    replica.says(format_args!("leads, with fencing token {}", lease.fence()));
    loop {
        let rows = write_next(&lease);
        replica.says(format_args!("the report has {rows} rows"));
        if rows == EVENTS {
            return;
        }
        if rows.is_multiple_of(ROWS_PER_DEPLOY) {
            let locks = replica.locks.clone();
            tokio::spawn(async move { locks.shutdown(Duration::from_secs(10)).await });
            // The shutdown cancels this future.
            std::future::pending::<()>().await;
        }
        sleep(Duration::from_millis(50)).await;
    }
}

/// The main task of each replica.
async fn run(replica: &Replica) -> Result<(), LockError> {
    let projector = replica.locks.election("projector").name("projector");
    match projector.lead(|lease| project(replica, lease)).await {
        Err(LockError::ShutDown { .. }) => {
            replica.says("stops; another one leads");
            Ok(())
        }
        ended => ended,
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<ExitCode, Box<dyn Error>> {
    println!("Three replicas could write the report, and one of them does.");
    let [a, b, c] = lock_examples::replicas("projector").await?;
    tokio::try_join!(run(&a), run(&b), run(&c))?;

    let report = REPORT.lock().unwrap_or_else(PoisonError::into_inner);
    let is_complete = report.iter().map(|(event, _)| *event).eq(1..=EVENTS);
    println!("\nEvery event is in the report once: {is_complete}.");
    Ok(if is_complete {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}
