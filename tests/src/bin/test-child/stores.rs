//! The roles for stores other than the built-in backends.

#[cfg(feature = "sqlite")]
#[tokio::main(flavor = "current_thread")]
pub(crate) async fn contend_on_sqlite(database: &str, log: &str) {
    let store = lock_tests::sqlite_store::SqliteStore::open(database).unwrap();
    let locks = lock_runtime::LockManager::builder().store(store).connect().await;
    lock_tests::contest::contend(locks.unwrap(), log.as_ref()).await;
}
