//! The guide's store for SQLite. The quickstart runs on it in `examples/tests`.

use std::time::{Duration, Instant};

use lock_runtime::store::conformance::check;
use lock_runtime::store::{LockStore, Ownership};
use lock_tests::process::{self, Owned};
use lock_tests::sqlite_store::SqliteStore;
use lock_tests::{contest, eventually_blocking};

#[tokio::test]
async fn sqlite_store_passes_conformance_suite() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("locks.db");
    check(async || SqliteStore::open(&path).unwrap()).await.unwrap();
}

#[tokio::test]
async fn late_renewal_counts_its_ttl_from_the_write() {
    const TTL: Duration = Duration::from_secs(600);
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("locks.db");
    let store = SqliteStore::open(&path).unwrap();
    store.try_acquire("a", "token", TTL).await.unwrap();
    let blocker = rusqlite::Connection::open(&path).unwrap();
    blocker.execute_batch("BEGIN IMMEDIATE").unwrap();
    let unblock = async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        let unblocked = Instant::now();
        drop(blocker);
        unblocked
    };
    let (renewed, unblocked) = tokio::join!(store.renew("a", "token", TTL), unblock);
    assert_eq!(renewed.unwrap(), Ownership::Held);
    let remaining = store.inspect("a").await.unwrap().unwrap().remaining;
    assert!(
        remaining + unblocked.elapsed() > TTL - Duration::from_millis(10),
        "{remaining:?}"
    );
}

#[test]
fn killed_and_paused_processes_never_overlap() {
    let folder = tempfile::tempdir().unwrap();
    let (database, log) = (folder.path().join("locks.db"), tempfile::NamedTempFile::new().unwrap());
    let start = |_| {
        let mut command = process::command(env!("CARGO_BIN_EXE_test-child"));
        command.arg("sqlite").arg(&database).arg(log.path());
        Owned::spawn(command)
    };
    let leases = || contest::check(&std::fs::read_to_string(log.path()).unwrap()).unwrap();
    let mut processes = [0, 1, 2, 3].map(start);
    for round in 0..4 {
        if round > 0 {
            contest::disturb(&mut processes, start);
        }
        let before = leases();
        eventually_blocking("more leases", Duration::from_secs(60), || leases() > before + 10);
    }
    assert!(processes.iter_mut().all(|process| process.ended().is_none()));
}
