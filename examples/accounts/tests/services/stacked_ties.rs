//! A tie covers all attributes of a function.

use accounts::{Error, book};
use lock_runtime::distributed_lock;
use lock_runtime::postgres::TiedTransaction;

use crate::support::Bank;

#[distributed_lock(key = "order", manager = bank.locks)]
#[distributed_lock(key = "account", manager = bank.locks)]
async fn pay_after_takeover(bank: &Bank, lost: &str, by_hand: bool) -> Result<(), Error> {
    // Only the server knows of this loss.
    let takeover = sqlx::query("DELETE FROM distributed_lock.holder WHERE name = 'lock:' || $1");
    takeover.bind(lost).execute(&bank.pool).await?;
    if by_hand {
        let mut tx = bank.pool.begin().await?;
        sqlx::query(lock_runtime::postgres::Tie::SQL)
            .bind(lock_runtime::postgres::Tie::current()?.value())
            .execute(&mut *tx)
            .await?;
        book(&mut tx, 1, 500).await?;
        return Ok(tx.commit().await?);
    }
    let mut tx = TiedTransaction::begin(&bank.pool).await?;
    book(&mut tx, 1, 500).await?;
    Ok(tx.commit().await?)
}

#[tokio::test]
async fn transaction_commits_only_with_both_locks() {
    for by_hand in [false, true] {
        for (lost, receipts) in [("order", ""), ("account", ""), ("nothing", "1")] {
            let bank = Bank::open().await;
            let paid = pay_after_takeover(&bank, lost, by_hand).await;
            assert_eq!(
                (paid.is_ok(), &*bank.receipts()),
                (lost == "nothing", receipts),
                "{lost}"
            );
        }
    }
}
