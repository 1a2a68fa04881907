//! Three replicas compete for the lock of an order. Shows what each policy does, what happens when
//! a lease is lost, and how a fencing token stops a late write.
//!
//! `cargo run --bin quickstart` needs no server. With a server:
//! `LOCK_URL=redis://127.0.0.1:6379 cargo run --bin quickstart`

mod conflict;
mod lost;
mod newest;
mod stale;

use std::error::Error;
use std::process::ExitCode;

type Failure = Box<dyn Error + Send + Sync>;

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    match run().await {
        Ok(()) => {
            println!("\nAll as it should be.");
            ExitCode::SUCCESS
        }
        Err(failure) => {
            eprintln!("\nThis went wrong: {failure}");
            ExitCode::FAILURE
        }
    }
}

async fn run() -> Result<(), Failure> {
    println!("Three replicas of a shop want the same order at the same moment.");
    let replicas = lock_examples::replicas("quickstart").await?;

    conflict::fail(&replicas).await?;
    conflict::retry(&replicas).await?;
    conflict::skip(&replicas).await?;
    newest::replace(&replicas).await?;
    lost::compensated(&replicas).await?;
    stale::refused(&replicas).await
}

/// Makes the example exit with an error if the locks did not behave as described.
fn check(holds: bool, what: &str) -> Result<(), Failure> {
    if holds {
        Ok(())
    } else {
        Err(format!("expected that {what}").into())
    }
}
