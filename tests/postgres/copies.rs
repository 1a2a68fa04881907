//! The guide's steps for copies of a database: by logical replication, and from a dump.

use std::sync::{Arc, Mutex};

use lock_runtime::jobs::PreparedJob;
use lock_runtime::postgres::SCHEMA;
use lock_runtime::{LockError, LockManager, distributed_lock};
use lock_test_postgres::{PostgresServer, in_schema};
use lock_tests::{TIMEOUT, eventually};
use tokio_postgres::types::Type;

use crate::support::*;

type Sent = Arc<Mutex<Vec<u32>>>;

#[distributed_lock(key = "copied", on_conflict = "queue", manager = locks)]
async fn send(#[state] locks: &LockManager, #[state] sent: &Sent, number: u32) -> Result<(), LockError> {
    sent.lock().unwrap().push(number);
    Ok(())
}

async fn enqueue(server: &PostgresServer, locks: &LockManager, number: u32) {
    let job = PreparedJob::new(send(locks, &Sent::default(), number)).unwrap();
    let client = session(&server.url(), "").await;
    client
        .query_typed(&in_schema(PreparedJob::SQL), &[(&job.value(), Type::TEXT)])
        .await
        .unwrap();
}

/// Returns the cached receipt of the payment, or else `receipt`.
async fn pay(locks: &LockManager, key: &str, receipt: u32) -> u32 {
    let paid = locks
        .lock(key)
        .fingerprint(())
        .run_once(LONG, async { Ok::<_, ()>(receipt) });
    paid.await.unwrap().unwrap()
}

fn guide_line(start: &str) -> &'static str {
    GUIDE.lines().find(|line| line.starts_with(start)).unwrap()
}

/// Runs a command line with the server's programs. Returns what it has complained about.
fn shell(line: &str, variables: [(&str, &str); 2]) -> Result<(), String> {
    let psql = PostgresServer::psql().get_program().to_owned();
    let mut shell = std::process::Command::new("/bin/sh");
    shell
        .env_clear()
        .env("PATH", std::path::Path::new(&psql).parent().unwrap());
    let output = shell.envs(variables).args(["-c", &in_schema(line)]).output().unwrap();
    if output.status.success() && output.stderr.is_empty() {
        Ok(())
    } else {
        Err(format!("{output:?}"))
    }
}

#[tokio::test]
async fn logical_replication_moves_results_jobs_and_locks() {
    let (mut old, new) = (PostgresServer::start(), PostgresServer::start());
    old.set("wal_level", "logical");
    let table = "SET ROLE shop; CREATE TABLE bookings (id int PRIMARY KEY); RESET ROLE";
    old.sql(&format!("{table}; CREATE PUBLICATION upgrade FOR TABLE bookings"));
    new.sql(table);
    let source = old.url().replace("shop@", "postgres@");
    new.sql(&format!(
        "CREATE SUBSCRIPTION upgrade CONNECTION '{source}' PUBLICATION upgrade"
    ));
    let locks = connect(&old.url()).await;
    pay(&locks, "before", 1).await;
    enqueue(&old, &locks, 1).await;

    new.sql(&format!("SET ROLE shop; {SCHEMA}"));
    let steps = GUIDE.lines().filter_map(|line| line.split_once(" -- on the "));
    for (statement, server) in steps {
        let mut statement = statement.to_owned();
        // The guide has this variant in its text.
        if old.sql("SHOW server_version_num").starts_with("14") {
            let tables = old.sql(
                "SELECT 'TABLE ' || string_agg('distributed_lock.' || tablename, ', ') FROM pg_tables
                WHERE schemaname = 'distributed_lock'",
            );
            statement = statement.replace("TABLES IN SCHEMA distributed_lock", &tables);
        }
        (if server.starts_with("old") { &old } else { &new }).sql(&statement);
    }

    pay(&locks, "during", 2).await;
    enqueue(&old, &locks, 2).await;
    let guard = hold(&locks, "held").await;
    let progress = guide_line("SELECT bool_and");
    let held = "SELECT count(*) FROM distributed_lock.holder WHERE name = 'lock:held'";
    eventually("the copy is complete", 3 * TIMEOUT, async || {
        new.sql(progress) == "t" && new.sql(held) == "1"
    })
    .await;
    new.sql("DROP SUBSCRIPTION upgrade");

    let (locks, sent) = (connect(&new.url()).await, Sent::default());
    assert_eq!([pay(&locks, "before", 0).await, pay(&locks, "during", 0).await], [1, 2]);
    assert!(is_taken(&locks, "held").await);
    assert!(hold(&locks, "other").await.fence() > guard.fence());
    enqueue(&new, &locks, 3).await;
    let done = eventually("the jobs have run", TIMEOUT, async || sent.lock().unwrap().len() == 3);
    locks
        .worker()
        .state(locks.clone())
        .state(sent.clone())
        .run_until(done)
        .await
        .unwrap();
    assert_eq!(*sent.lock().unwrap(), [1, 2, 3]);
}

#[tokio::test]
async fn staging_copy_has_no_jobs_results_or_locks() {
    copy_to_staging(guide_line("pg_dump ")).await;
    // This one also leaves out the row with our version.
    copy_to_staging(r#"pg_dump --schema-only "$PRODUCTION" | psql "$STAGING""#).await;
}

async fn copy_to_staging(recipe: &str) {
    let (production, staging) = (PostgresServer::start(), PostgresServer::start());
    let locks = connect(&production.url()).await;
    pay(&locks, "payment", 1).await;
    enqueue(&production, &locks, 1).await;
    let _guard = hold(&locks, "held").await;

    for server in [&production, &staging] {
        server.sql("CREATE ROLE limited LOGIN");
    }
    production.sql(&grants_from_guide());
    assert_eq!(
        shell(recipe, [("PRODUCTION", &production.url()), ("STAGING", &staging.url())]),
        Ok(())
    );

    assert_eq!(staging.sql("SELECT count(*) FROM distributed_lock.job"), "0");
    let locks = connect(&staging.url().replace("shop@", "limited@")).await;
    assert_eq!(pay(&locks, "payment", 2).await, 2);
    assert!(!is_taken(&locks, "held").await);
}

#[tokio::test]
async fn restore_brings_back_everything_or_fails_as_a_whole() {
    restore("custom", guide_line("pg_restore ")).await;
    restore("plain", guide_line("psql --single")).await;
}

async fn restore(format: &str, recipe: &str) {
    let mut server = PostgresServer::start();
    let (url, backup) = (server.url(), server.folder().join("backup"));
    let variables = [("DATABASE", &*url), ("BACKUP", backup.to_str().unwrap())];
    let locks = connect(&url).await;
    server.sql("SET ROLE shop; CREATE TABLE bookings AS SELECT 1");
    pay(&locks, "payment", 1).await;
    enqueue(&server, &locks, 1).await;
    locks.shutdown(TIMEOUT).await;
    assert_eq!(
        shell(
            &format!(r#"pg_dump --format={format} --file="$BACKUP" "$DATABASE""#),
            variables
        ),
        Ok(())
    );

    // A service has started too early.
    server.restart_empty();
    connect(&url).await.shutdown(TIMEOUT).await;
    assert_says(&shell(recipe, variables).unwrap_err(), "already exists");
    assert_eq!(server.sql("SELECT to_regclass('bookings')"), "");

    server.restart_empty();
    assert_eq!(shell(recipe, variables), Ok(()));
    let locks = connect(&url).await;
    assert_eq!(pay(&locks, "payment", 2).await, 1);
    assert_eq!(locks.queue().counts().await.unwrap().due, 1);
}

#[tokio::test]
async fn running_manager_waits_for_each_stage_of_restore() {
    let mut server = PostgresServer::start();
    let url = server.url();
    let backup = server.folder().join("backup");
    let variables = [("DATABASE", &*url), ("BACKUP", backup.to_str().unwrap())];
    let locks = connect(&url).await;
    pay(&locks, "payment", 1).await;
    shell(r#"pg_dump --format=custom --file="$BACKUP" "$DATABASE""#, variables).unwrap();

    server.restart_empty();
    for sections in ["--section=pre-data", "--section=data --section=post-data"] {
        eventually("the call is refused", TIMEOUT, async || {
            let repeat = locks
                .lock("payment")
                .fingerprint(())
                .run_once(LONG, async { Ok::<_, ()>(2) });
            repeat.await.unwrap_err().to_string().contains("finish restoring")
        })
        .await;
        let restore = format!(r#"pg_restore {sections} --dbname="$DATABASE" "$BACKUP""#);
        shell(&restore, variables).unwrap();
    }
    assert_eq!(pay(&locks, "payment", 2).await, 1);
}
