//! Stored results and dead letters make no request read more rows.

use std::time::Duration;

use lock_runtime::jobs::JobState;
use lock_runtime::{LockError, LockManager, distributed_lock};
use lock_test_postgres::{PostgresServer, TestDatabase, in_schema};
use lock_tests::{TIMEOUT, eventually, poll_until};

use crate::support::*;

const ROWS: u64 = 20_000;

fn results(until: &str) -> String {
    format!(
        "INSERT INTO distributed_lock.expiring_value
        SELECT 'result', 'lock:' || n, '', now() + '{until}' + n * interval '1 ms' FROM generate_series(1, {ROWS}) n"
    )
}

fn dead_letters() -> String {
    format!(
        "INSERT INTO distributed_lock.job (id, namespace, key, position, is_new, state, cause, payload, state_at,
            stored_at, first_due_at, due_at, delay_ms, attempts)
        SELECT gen_random_uuid(), 'lock:', n, n, false, 'dead', 'exhausted', '', now() - n * interval '1 ms',
            now(), now(), now(), 0, 1
        FROM generate_series(1, {ROWS}) n"
    )
}

/// Returns the rows and index entries that were read. A session reports them when it ends.
async fn rows_read(server: &PostgresServer) -> u64 {
    let sessions = "SELECT count(*) FROM pg_stat_activity WHERE usename = 'shop'";
    eventually("no sessions", TIMEOUT, async || server.sql(sessions) == "0").await;
    let relations = "pg_class WHERE relnamespace = 'distributed_lock'::regnamespace";
    println!(
        "{}",
        server.sql(&format!(
            "SELECT relname, pg_stat_get_tuples_returned(oid) FROM {relations}"
        ))
    );
    let sum = format!("SELECT sum(pg_stat_get_tuples_returned(oid)) FROM {relations}");
    server.sql(&sum).parse().unwrap()
}

#[distributed_lock(key = "mail", on_conflict = "queue", coalesce, attempts = 2, retry_delay = "1ms", manager = locks)]
async fn mail(#[state] locks: &LockManager, succeeds: bool) -> Result<(), LockError> {
    assert!(succeeds);
    Ok(())
}

#[distributed_lock(key = "reminder", on_conflict = "queue")]
async fn remind() -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(key = "pay", once = "1h", on_conflict = "retry", manager = locks)]
async fn pay(locks: &LockManager) -> Result<(), LockError> {
    Ok(())
}

async fn use_everything(locks: &LockManager, other: &LockManager) {
    let (guard, queue) = (hold(other, "pay").await, locks.queue());
    let release = async {
        until_waiting(other, "pay", 1).await;
        guard.release().await.unwrap();
    };
    tokio::join!(pay(locks), release).0.unwrap();
    assert!(locks.forget("pay").await.unwrap());
    mail(locks, true).await.unwrap();
    let _guard = hold(other, "mail").await;
    let failing = queue.enqueue(mail(locks, false)).await.unwrap();
    let later = queue.enqueue(remind()).delay(Duration::from_millis(50)).await.unwrap();
    let worker = locks.worker().state(locks.clone());
    poll_until(worker.run_until(std::future::pending::<()>()), async {
        until_waiting(other, "mail", 1).await;
        assert!(locks.force_release("mail").await.unwrap());
        queue.wait(failing).await.unwrap();
        queue.wait(later).await.unwrap();
    })
    .await;
    queue.counts().await.unwrap();
    assert!(queue.retry(failing).await.unwrap());
    queue.cancel(failing).await.unwrap();
}

#[tokio::test]
async fn plans_for_empty_tables_read_neither_results_nor_dead_letters() {
    let mut server = PostgresServer::start();
    server.set("autovacuum", "off");
    let (locks, other) = (connect(&server.url()).await, connect(&server.url()).await);
    server.sql("ANALYZE");
    use_everything(&locks, &other).await;
    let cancel = |id: &str| {
        let request = format!(r#"{{"do":"cancel","id":"{id}","namespace":"lock:","names":["jobs lock:"]}}"#);
        format!("SELECT distributed_lock.apply('[{request}]')")
    };
    let unknown = cancel("00000000-0000-4000-8000-000000000000");
    let planned = session(&server.url().replace("shop@", "postgres@"), &unknown).await;
    server.sql(&format!("{}; {}", results("1 day"), dead_letters()));
    server.sql(&format!(
        "INSERT INTO distributed_lock.horizon SELECT n, 4000000000000000 + n FROM generate_series(1, {ROWS}) n"
    ));
    // Otherwise the dead letters would be counted once.
    server.sql(&format!(
        "INSERT INTO distributed_lock.expiring_value VALUES ('dead jobs', 'lock:', {ROWS}, 'infinity')"
    ));
    use_everything(&locks, &other).await;
    tokio::join!(locks.shutdown(TIMEOUT), other.shutdown(TIMEOUT));
    let read = rows_read(&server).await;
    assert!((1..ROWS).contains(&read), "{read}");
    // A condition on a later column returns few entries, but reads the whole index.
    let (id, index) = (
        server.sql("SELECT id FROM distributed_lock.job LIMIT 1"),
        "distributed_lock.job_job_group_is_first_position_stored_at_idx",
    );
    let blocks = format!("SELECT pg_stat_get_xact_blocks_fetched('{index}'::regclass)");
    planned
        .batch_execute(&in_schema(&format!("BEGIN; {}", cancel(&id))))
        .await
        .unwrap();
    let blocks: i64 = planned.query_one(&in_schema(&blocks), &[]).await.unwrap().get(0);
    assert!((1..30).contains(&blocks), "{blocks}");
}

#[tokio::test]
async fn sweep_beside_old_snapshot_passes_each_deleted_row_once() {
    let mut server = PostgresServer::start();
    server.set("autovacuum", "off");
    let locks = connect(&server.url()).await;
    server.sql(&results("-1 hour"));
    let snapshot = session(&server.url(), "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1").await;
    drop(hold(&locks, "a").await);
    let last =
        format!("SELECT count(*) FROM distributed_lock.expiring_value WHERE kind = 'result' AND key = 'lock:{ROWS}'");
    eventually("the sweep", TIMEOUT, async || server.sql(&last) == "0").await;
    drop(snapshot);
    locks.shutdown(TIMEOUT).await;
    let read = rows_read(&server).await;
    assert!((ROWS..ROWS * 4).contains(&read), "{read}");
}

#[tokio::test]
async fn many_dead_letters_are_counted_once_and_stay_exact() {
    let database = TestDatabase::new();
    let locks = connect(&database.url()).await;
    let queue = locks.queue();
    let dead = async || queue.counts().await.unwrap().dead;
    database.sql(&dead_letters());
    assert_eq!(dead().await, ROWS);
    let job_id = queue.enqueue(mail(&locks, false)).await.unwrap();
    let worker = locks.worker().state(locks.clone());
    worker.run_until(queue.wait(job_id)).await.unwrap();
    assert_eq!(dead().await, ROWS + 1);
    assert!(queue.retry(job_id).await.unwrap());
    assert_eq!(dead().await, ROWS);
    queue
        .cancel(queue.list(JobState::Dead, 0, 1).await.unwrap()[0].id())
        .await
        .unwrap();
    assert_eq!(dead().await, ROWS - 1);
    let visited = database.sql(
        r#"SELECT sum(pg_stat_get_xact_tuples_returned(indexrelid)) FROM pg_index WHERE indrelid = 'distributed_lock.job'::regclass
           AND (SELECT distributed_lock.apply('[{"do": "count", "namespace": "lock:"}]')) IS NOT NULL"#,
    );
    assert!((1..100).contains(&visited.parse().unwrap()), "{visited}");
}

#[tokio::test]
async fn purge_beside_old_snapshot_passes_each_letter_a_few_times() {
    let mut server = PostgresServer::start();
    server.set("autovacuum", "off");
    let locks = connect(&server.url()).await;
    server.sql(&dead_letters());
    let snapshot = session(&server.url(), "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1").await;
    assert_eq!(locks.queue().purge(Duration::ZERO).await.unwrap(), ROWS);
    assert_eq!(locks.queue().counts().await.unwrap().dead, 0);
    drop(snapshot);
    locks.shutdown(TIMEOUT).await;
    let read = rows_read(&server).await;
    assert!((ROWS..ROWS * 10).contains(&read), "{read}");
}

#[tokio::test]
async fn list_of_waiting_jobs_reads_each_of_them_once() {
    let database = TestDatabase::new();
    let client = session(&database.url(), lock_runtime::postgres::SCHEMA).await;
    let waiting = dead_letters().replace("'dead'", "'waiting'");
    database.sql(&format!("{waiting} LIMIT 5000; {} LIMIT 5000", dead_letters()));
    client.batch_execute("BEGIN").await.unwrap();
    let page = "SELECT jsonb_array_length(page->'jobs'), page->>'next' FROM jsonb_extract_path(distributed_lock.apply(
        jsonb_build_array(jsonb_build_object('do', 'list_waiting', 'namespace', 'lock:', 'cursor', $1::text))), '0') page";
    let mut listed = 0;
    let mut cursor: Option<String> = None;
    loop {
        let row = client.query_one(&in_schema(page), &[&cursor]).await.unwrap();
        listed += row.get::<_, i32>(0);
        cursor = row.get(1);
        if cursor.is_none() {
            break;
        }
    }
    assert_eq!(listed, 5_000);
    let read = "SELECT sum(pg_stat_get_xact_tuples_returned(indexrelid))::bigint FROM pg_index
        WHERE indrelid = 'distributed_lock.job'::regclass";
    let read: i64 = client.query_one(&in_schema(read), &[]).await.unwrap().get(0);
    assert!((5_000..5_100).contains(&read), "{read}");
}

#[tokio::test]
async fn queue_that_was_emptied_by_hand_counts_as_empty() {
    let database = TestDatabase::new();
    let locks = LockManager::builder()
        .url(database.url())
        .max_jobs(2)
        .connect()
        .await
        .unwrap();
    let queue = locks.queue();
    // New dead letters may come before anybody counts.
    database.sql(&dead_letters());
    assert_eq!(queue.counts().await.unwrap().dead, ROWS);
    database.sql("TRUNCATE distributed_lock.job");
    // A real worker would also count, for its metrics.
    database.sql(r#"SELECT distributed_lock.apply('[{"do": "lease", "namespace": "lock:", "tokens": []}]')"#);
    database.sql(&format!("{} LIMIT 1", dead_letters()));
    assert_eq!(queue.counts().await.unwrap().dead, 1);
    for removal in ["TRUNCATE", "DELETE FROM"] {
        queue.enqueue(remind()).await.unwrap();
        queue.enqueue(remind()).delay(LONG).await.unwrap();
        database.sql(&dead_letters());
        assert_eq!(queue.counts().await.unwrap().scheduled, 1);
        database.sql(&format!("{removal} distributed_lock.job"));
        let empty = eventually("no jobs", TIMEOUT, async || {
            let counts = queue.counts().await.unwrap();
            counts.due + counts.scheduled + counts.dead == 0
        });
        locks.worker().state(locks.clone()).run_until(empty).await.unwrap();
    }
    // A new job may come before any poll.
    for _ in 0..2 {
        database.sql("TRUNCATE distributed_lock.job");
        queue.enqueue(remind()).delay(LONG).await.unwrap();
        assert_eq!(queue.counts().await.unwrap().scheduled, 1);
    }
}
