//! Runs the quickstart example on the SQLite store from the guide.

#[path = "../src/bin/quickstart/conflict.rs"]
mod conflict;
#[path = "../src/bin/quickstart/lost.rs"]
mod lost;
#[path = "../src/bin/quickstart/stale.rs"]
mod stale;

use lock_examples::Replica;
use lock_runtime::LockManager;
use lock_tests::sqlite_store::SqliteStore;

type Failure = Box<dyn std::error::Error + Send + Sync>;

fn check(holds: bool, what: &str) -> Result<(), Failure> {
    holds
        .then_some(())
        .ok_or_else(|| format!("expected that {what}").into())
}

#[tokio::test]
async fn quickstart_runs_on_sqlite() -> Result<(), Failure> {
    let folder = tempfile::tempdir()?;
    let replica = |name| -> Result<_, Failure> {
        let store = SqliteStore::open(folder.path().join("locks.db"))?;
        let locks = LockManager::builder().store(store).owner(name).connect_lazy()?;
        Ok(Replica { name, locks })
    };
    let replicas = [replica("replica-1")?, replica("replica-2")?, replica("replica-3")?];
    conflict::fail(&replicas).await?;
    conflict::retry(&replicas).await?;
    conflict::skip(&replicas).await?;
    lost::compensated(&replicas).await?;
    stale::refused(&replicas).await
}
