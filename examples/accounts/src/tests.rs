//! These tests run in parallel and lock the same keys. Each has its own database, and so its own
//! locks. They need `DATABASE_URL`, with a role that may create databases.

use lock_runtime::DefaultGuard;

use super::*;

async fn use_locks_in(pool: &PgPool) -> Result<DefaultGuard, LockError> {
    Ok(LockManager::builder().sqlx_pool(pool).connect().await?.set_default())
}

#[sqlx::test(migrations = false)]
async fn a_transfer_moves_the_money(pool: PgPool) -> Result<(), BankError> {
    let _guard = use_locks_in(&pool).await?;
    migrate(&pool).await?;
    transfer(&pool, 1, 2, 30).await?;
    assert_eq!(balances(&pool).await?, [70, 130, 100]);
    Ok(())
}

#[sqlx::test(migrations = false)]
async fn concurrent_transfers_do_not_overdraw_an_account(pool: PgPool) -> Result<(), BankError> {
    let _guard = use_locks_in(&pool).await?;
    migrate(&pool).await?;
    let (one, other) = tokio::join!(transfer(&pool, 1, 2, 70), transfer(&pool, 1, 2, 70));
    assert!(matches!(one.and(other), Err(BankError::Overdrawn)));
    assert_eq!(balances(&pool).await?, [30, 170, 100]);
    Ok(())
}

#[sqlx::test(migrations = false)]
async fn a_transfer_to_an_unknown_account_changes_nothing(pool: PgPool) -> Result<(), BankError> {
    let _guard = use_locks_in(&pool).await?;
    migrate(&pool).await?;
    let failed = transfer(&pool, 1, 9, 30).await;
    assert!(matches!(failed, Err(BankError::Database(sqlx::Error::RowNotFound))));
    assert_eq!(balances(&pool).await?, [100, 100, 100]);
    Ok(())
}

async fn balances(pool: &PgPool) -> sqlx::Result<Vec<i64>> {
    let query = sqlx::query_scalar("SELECT balance FROM accounts ORDER BY id");
    query.fetch_all(pool).await
}
