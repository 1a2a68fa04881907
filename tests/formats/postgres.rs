//! The tables, rows, requests and messages on PostgreSQL.

use std::future::poll_fn;
use std::sync::mpsc;

use lock_runtime::postgres::SCHEMA;
use lock_test_postgres::{PostgresServer, TestDatabase};
use lock_tests::Fixture;
use serde_json::{Map, Value};
use tokio_postgres::{AsyncMessage, Client, NoTls, SimpleQueryMessage};

use crate::sample::{LATER_FIELDS, Sample, fill, fits};
use crate::{shop, stored, workshop};

const ROWS: Sample = Sample(include_str!("samples/postgres.txt"));
const WORKER: Sample = Sample(include_str!("samples/postgres_worker.txt"));
pub(crate) const REQUESTS: Sample = Sample(include_str!("samples/postgres_requests.txt"));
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

/// Stores the rows before any manager connects, so that they go through an upgrade if there is one.
async fn restore(sample: &Sample) -> Fixture {
    let mut statements = vec![
        "SET ROLE shop".to_owned(),
        stored::schema(),
        "SET search_path = distributed_lock".to_owned(),
    ];
    statements.extend(sample.items().map(|item| {
        let (table, row) = (&item[0], &item[1]);
        // A later version's columns get their defaults.
        let fields: Map<String, Value> = serde_json::from_str(row).unwrap();
        let columns = fields.keys().cloned().collect::<Vec<_>>().join(", ");
        format!("INSERT INTO {table} ({columns}) SELECT {columns} FROM json_populate_record(NULL::{table}, '{row}')")
    }));
    let database = TestDatabase::new();
    database.sql(&statements.join(";"));
    Fixture::on_database("postgres", database).await
}

/// Opens a session that passes for the listener of the samples' waiters.
async fn listener(url: &str) -> Client {
    let (client, connection) = tokio_postgres::connect(url, NoTls).await.unwrap();
    tokio::spawn(connection);
    client
        .batch_execute("SELECT pg_advisory_lock(1819239278, 7)")
        .await
        .unwrap();
    client
}

/// All other tests begin with a new schema, so they would not notice a missing migration.
#[test]
fn upgrade_gives_the_tables_and_permissions_of_a_new_schema() {
    let guide = include_str!("../../lock-runtime/src/guide/postgres.md");
    let grants: String = guide.lines().filter(|line| line.starts_with("GRANT ")).collect();
    let catalog = "SELECT concat_ws(' ', relname, relacl, reloptions, pg_get_indexdef(c.oid), attnum, attname,
            atttypid::regtype, attcollation, attnotnull, pg_get_expr(adbin, adrelid))
        FROM pg_class c JOIN pg_attribute ON attrelid = c.oid AND attnum > 0 AND NOT attisdropped
            LEFT JOIN pg_attrdef ON (adrelid, adnum) = (attrelid, attnum)
        WHERE relnamespace = 'distributed_lock'::regnamespace ORDER BY 1";
    let server = PostgresServer::start();
    let [upgraded, new] = [include_str!("samples/postgres_tables.sql"), SCHEMA].map(|first| {
        for statements in ["DROP SCHEMA IF EXISTS distributed_lock CASCADE", first, &grants, SCHEMA] {
            server.sql(statements);
        }
        server.sql(catalog)
    });
    let missing: Vec<_> = new
        .lines()
        .filter(|line| !upgraded.lines().any(|other| other == *line))
        .collect();
    assert!(
        upgraded == new,
        "add a migration to `sql/tables.sql`; an upgraded schema lacks {missing:#?}"
    );
}

/// The previous version's clients call this version's functions. No client calls older functions,
/// so requests need not be reproduced.
#[tokio::test]
async fn requests_get_the_same_replies() {
    let database = TestDatabase::new();
    let (client, connection) = tokio_postgres::connect(&database.url(), NoTls).await.unwrap();
    tokio::spawn(connection);
    client.batch_execute(SCHEMA).await.unwrap();
    // On a busy machine any search can count as slow, which leaves the fast path and adds a field.
    let never_slow = "CREATE OR REPLACE FUNCTION distributed_lock.is_slow_search(started timestamptz)
        RETURNS boolean LANGUAGE sql AS 'SELECT false'";
    client.batch_execute(never_slow).await.unwrap();
    let _listener = listener(&database.url()).await;
    for line in REQUESTS.lines() {
        let (request, pinned) = line.split_once(" | ").unwrap_or((&line, ""));
        let statement = if request.starts_with('[') {
            format!("CALL distributed_lock.run('{request}', 7)")
        } else {
            request.to_owned()
        };
        let messages = client.simple_query(&statement).await.expect(request);
        let reply = messages.iter().find_map(|message| match message {
            SimpleQueryMessage::Row(row) => row.get(0),
            _ => None,
        });
        let reply = reply.unwrap_or_default();
        assert!(
            fits(pinned, reply),
            "a reply has changed; follow \"Changing a format\" in CONTRIBUTING.md\n{request}\n- {pinned}\n+ {reply}"
        );
    }
}

#[tokio::test]
async fn rows_are_reproduced() {
    let fixture = Fixture::postgres().await;
    let _guards = shop::write_all(&fixture).await;
    ROWS.assert_reproduced(|| dump(&fixture)).await;
}

#[tokio::test]
async fn rows_are_read() {
    let fixture = restore(&stored::sample("postgres.txt")).await;
    shop::read_all(fixture.manager()).await;
}

/// Returns statements that add fields to each stored text, as a later version might.
fn grow() -> String {
    format!(
        r#"UPDATE holder SET value = value || '{LATER_FIELDS}'; UPDATE waiter SET value = value || '{LATER_FIELDS}',
            grant_terms = grant_terms || '{{"later": 7}}';
        UPDATE expiring_value SET value = '{{"later":[1],' || substr(value, 2) WHERE kind = 'result';
        UPDATE job SET payload = '{{"later":[1],' || substr(payload, 2)"#
    )
}

#[tokio::test]
async fn rows_with_unknown_fields_are_read() {
    let fixture = restore(&ROWS).await;
    sql(&fixture, &grow());
    shop::read_all(fixture.manager()).await;
}

#[tokio::test]
async fn holder_and_waiter_with_unknown_fields_keep_their_turns() {
    let fixture = restore(&ROWS).await;
    let _listener = listener(fixture.url()).await;
    sql(
        &fixture,
        "CREATE TABLE kept AS TABLE waiter; DELETE FROM waiter; DELETE FROM holder",
    );
    let guard = shop::write_lock(fixture.manager()).await;
    sql(
        &fixture,
        &format!(
            "INSERT INTO waiter TABLE kept; UPDATE waiter SET number = nextval('fence'); {}",
            grow()
        ),
    );
    shop::pass_lock_through_waiter(&fixture, guard, || {
        let value = sql(&fixture, "SELECT value FROM holder");
        assert!(value.contains(" two\t") && value.ends_with(LATER_FIELDS), "{value}");
    })
    .await;
}

#[tokio::test]
async fn waiter_of_schema_37_keeps_its_turn() {
    let fixture = restore(&ROWS).await;
    let terms = r#"{"fences": 1, "ttl_ms": 600000, "grant_ms": 1500}"#;
    sql(
        &fixture,
        &format!("UPDATE waiter SET grant_terms = '{terms}', ttl = '10 min'"),
    );
    shop::assert_lock_is_reserved_for_waiter(fixture.manager()).await;
}

#[tokio::test]
async fn rows_of_a_worker_are_reproduced() {
    let fixture = Fixture::postgres().await;
    let _guard = workshop::write(&fixture).await;
    WORKER.assert_reproduced(|| dump(&fixture)).await;
}

#[tokio::test]
async fn rows_of_a_worker_are_read() {
    let fixture = restore(&stored::sample("postgres_worker.txt")).await;
    workshop::read(&fixture).await;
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
    let grant = MESSAGES.0.lines().find(|line| line.contains(shop::FENCE)).unwrap();
    let message = fill(grant, ["%s", shop::FENCE, "%s"]);
    let with_unknown_fields = message.replace("\"]", " later\", 7]");
    for message in [message, with_unknown_fields] {
        let fixture = Fixture::postgres().await;
        let send =
            format!("SELECT pg_notify('distributed_lock', format('{message}', token, request_number)) FROM waiter");
        shop::read_grant(&fixture, || drop(sql(&fixture, &send))).await;
    }
}
