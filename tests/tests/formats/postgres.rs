//! The rows and messages on PostgreSQL. Requests need no sample: only the schema's functions read
//! them, and `tidy/schemas.rs` pins those.

use std::future::poll_fn;
use std::sync::mpsc;

use lock_tests::Fixture;
use tokio_postgres::{AsyncMessage, NoTls};

use crate::sample::{Sample, fill};
use crate::{shop, workshop};

const ROWS: Sample = Sample(include_str!("samples/postgres.txt"));
const WORKER: Sample = Sample(include_str!("samples/postgres_worker.txt"));
const MESSAGES: Sample = Sample(include_str!("samples/postgres_messages.txt"));

fn sql(fixture: &Fixture, statements: &str) -> String {
    let settings = "SET search_path = distributed_lock; SET timezone = 'UTC'";
    fixture.database().unwrap().sql(&format!("{settings}; {statements}"))
}

/// Returns each row as JSON, with its times in whole seconds.
fn dump(fixture: &Fixture) -> Vec<String> {
    let row = r"regexp_replace(json_strip_nulls(to_json(stored))::text, '(:\d\d)\.\d+', '\1', 'g')";
    let tables = ["namespace", "holder", "waiter", "expiring_value", "job"];
    let queries = tables.map(|table| format!("SELECT '{table} | ' || {row} FROM {table} stored"));
    sql(fixture, &queries.join(" UNION ALL "))
        .lines()
        .map(str::to_owned)
        .collect()
}

async fn restore(sample: &Sample) -> Fixture {
    let fixture = Fixture::postgres().await;
    let mut statements = vec!["DELETE FROM namespace".to_owned()];
    statements.extend(sample.items().map(|item| {
        let (table, row) = (&item[0], &item[1]);
        format!("INSERT INTO {table} SELECT * FROM json_populate_record(NULL::{table}, '{row}')")
    }));
    sql(&fixture, &statements.join(";"));
    fixture
}

#[tokio::test]
async fn rows_are_reproduced() {
    let fixture = Fixture::postgres().await;
    let _guards = shop::write_all(&fixture).await;
    ROWS.assert_reproduced(|| dump(&fixture)).await;
}

#[tokio::test]
async fn rows_are_read() {
    shop::read_all(restore(&ROWS).await.manager()).await;
}

#[tokio::test]
async fn rows_of_a_worker_are_reproduced() {
    let fixture = Fixture::postgres().await;
    let _guard = workshop::write(&fixture).await;
    WORKER.assert_reproduced(|| dump(&fixture)).await;
}

#[tokio::test]
async fn rows_of_a_worker_are_read() {
    workshop::read(&restore(&WORKER).await).await;
}

#[tokio::test]
async fn messages_are_reproduced() {
    let fixture = Fixture::postgres().await;
    let (client, mut connection) = tokio_postgres::connect(fixture.url(), NoTls).await.unwrap();
    let ((sender, messages), mut seen) = (mpsc::channel(), Vec::new());
    tokio::spawn(async move {
        while let Some(Ok(message)) = poll_fn(|context| connection.poll_message(context)).await {
            if let AsyncMessage::Notification(message) = message {
                drop(sender.send(message.payload().to_owned()));
            }
        }
    });
    client.batch_execute("LISTEN distributed_lock").await.unwrap();
    shop::write_messages(&fixture).await;
    let receive = || {
        seen.extend(messages.try_iter());
        seen.clone()
    };
    MESSAGES.assert_reproduced(receive).await;
}

#[tokio::test]
async fn grant_is_read() {
    let fixture = Fixture::postgres().await;
    let grant = MESSAGES.0.lines().find(|line| line.contains(shop::FENCE)).unwrap();
    let message = fill(grant, ["%s", shop::FENCE, "%s"]);
    let send = format!("SELECT pg_notify('distributed_lock', format('{message}', token, request_number)) FROM waiter");
    shop::read_grant(&fixture, || drop(sql(&fixture, &send))).await;
}
