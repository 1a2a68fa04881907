//! The guide's store for SQLite. The quickstart runs on it in `examples/tests`.

use std::time::Duration;

use lock_runtime::store::conformance::check;
use lock_tests::process::{self, Owned};
use lock_tests::sqlite_store::SqliteStore;
use lock_tests::{contest, eventually_blocking};

#[tokio::test]
async fn it_conforms() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("locks.db");
    check(async || SqliteStore::open(&path).unwrap()).await.unwrap();
}

#[test]
fn processes_that_are_killed_and_paused_never_hold_a_lock_together() {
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
