//! Three replicas move money between accounts, in all directions at the same time. Each transfer
//! holds both accounts.
//!
//! `cargo run --bin transfer`, or with a server:
//! `LOCK_URL=redis://127.0.0.1:6379 cargo run --bin transfer`

use std::error::Error;
use std::process::ExitCode;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use lock_examples::Replica;
use lock_runtime::{LockError, distributed_lock};
use tokio::time::sleep;

const TRANSFERS: usize = 10;

/// In production this would be a table. A transfer reads it, computes the new balances, and writes
/// them later.
static BALANCES: Mutex<[i64; 3]> = Mutex::new([100, 100, 100]);

fn balances() -> MutexGuard<'static, [i64; 3]> {
    BALANCES.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The order of the keys does not matter. Acquiring the two locks one after the other could
/// deadlock.
#[distributed_lock(key = ["account:<from>", "account:<to>"], on_conflict = "retry", manager = replica.locks)]
async fn transfer(replica: &Replica, from: usize, to: usize, amount: i64) -> Result<(), LockError> {
    if from == to {
        return Ok(());
    }
    let before = *balances();
    sleep(Duration::from_millis(2)).await;
    if before[from] < amount {
        replica.says(format_args!("account {from} has only {}", before[from]));
        return Ok(());
    }
    balances()[from] = before[from] - amount;
    balances()[to] = before[to] + amount;
    replica.says(format_args!("moves {amount} from account {from} to account {to}"));
    Ok(())
}

async fn work(replica: &Replica, first: usize) -> Result<(), LockError> {
    for number in 0..TRANSFERS {
        let (from, to) = ((first + number) % 3, (first + 2 * number + 1) % 3);
        transfer(replica, from, to, 30).await?;
    }
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<ExitCode, Box<dyn Error>> {
    println!("Three accounts have 300 together.");
    let [a, b, c] = lock_examples::replicas("transfer").await?;
    tokio::try_join!(work(&a, 0), work(&b, 1), work(&c, 2))?;

    let sum: i64 = balances().iter().sum();
    println!("\nThey have {:?}, which is {sum} together.", *balances());
    Ok(if sum == 300 {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}
