//! errors: 6

use lock_runtime::{LockError, distributed_lock};

#[distributed_lock(key = "payment:<id>", once = "24h")]
async fn pay(id: u64, cents: u64, note: &str) -> Result<(), LockError> {
    println!("{id} pays {cents} for {note}");
    Ok(())
}

#[distributed_lock(key = "account:<account>")]
#[distributed_lock(key = format!("refund:{id}"), once = "24h")]
async fn refund(account: u64, (id, cents): (u64, u64)) -> Result<(), LockError> {
    println!("{account} gets {cents} for {id}");
    Ok(())
}

#[distributed_lock(key = "report", once = "24h")]
async fn report(_: u64) -> Result<(), LockError> {
    Ok(())
}

#[async_trait::async_trait]
trait Bank {
    #[distributed_lock(key = "transfer:<id>", once = "24h")]
    async fn transfer(&self, (id, cents): (u64, u64), _: String) -> Result<(), LockError> {
        println!("{id} moves {cents}");
        Ok(())
    }

    #[distributed_lock(key = "audit", once = "24h")]
    async fn audit(&self, _year: u16) -> Result<(), LockError> {
        Ok(())
    }
}

struct Payment {
    id: u64,
}

#[distributed_lock(key = "payment:<payment.id>", once = "24h")]
async fn pay_all_of(payment: Payment) -> Result<u64, LockError> {
    Ok(payment.id)
}

fn main() {}
