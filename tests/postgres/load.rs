//! The load that a manager puts on the server.

use std::time::Duration;

use futures_util::future::join_all;
use lock_test_postgres::{PostgresServer, TestDatabase, in_schema};
use lock_tests::{Proxy, TIMEOUT, eventually, spawn};

use crate::support::*;

#[tokio::test]
async fn many_calls_share_three_connections_and_batch_statements() {
    let database = TestDatabase::new();
    let proxy = Proxy::to_port(database.port());
    let locks = connect(&database.url_at(proxy.port())).await;
    assert_eq!(proxy.connections(), 2);
    join_all((0..200).map(async |id| drop(hold(&locks, &(id % 190).to_string()).await))).await;
    locks.queue().purge(LONG).await.unwrap();
    let connections = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND application_name = 'distributed-lock'";
    eventually("three connections", TIMEOUT, async || database.sql(connections) == "3").await;
    assert!(proxy.requests_with(r#"[{"#) < 200);
    locks.shutdown(TIMEOUT).await;
    eventually("no connections", TIMEOUT, async || database.sql(connections) == "0").await;
}

#[tokio::test]
async fn uncontended_call_uses_fast_path_procedure() {
    each_way(async |fixture| {
        let replace = |head: &str, body: &str| {
            sql(
                &fixture,
                &format!("CREATE OR REPLACE FUNCTION distributed_lock.{head} RETURN {body}"),
            )
        };
        replace(
            "acquire(request jsonb, clock timestamptz) RETURNS jsonb",
            "jsonb_build_object('refusals', jsonb_build_array(jsonb_build_object('name', request->'names'->0, 'value', '', 'remaining_ms', 1)))",
        );
        replace(
            "release(request jsonb, clock timestamptz) RETURNS jsonb",
            r#"'"missing"'::jsonb"#,
        );
        let try_acquire = async || fixture.manager().lock("a").ttl(LONG).try_acquire().await.unwrap();

        // After a slow search for holders, the fast path falls back to the function `acquire`.
        replace("is_slow_search(started timestamptz) RETURNS boolean", "true");
        assert!(try_acquire().await.is_none());
        replace("is_slow_search(started timestamptz) RETURNS boolean", "false");
        try_acquire().await.unwrap().release().await.unwrap();
    })
    .await;
}

#[tokio::test]
async fn batch_gives_same_replies_as_single_requests_without_table_scan() {
    let database = TestDatabase::new();
    let (locks, other) = (connect(&database.url()).await, connect(&database.url()).await);
    let mut guards = Vec::new();
    for key in ["plain", "kept", "tied", "awaited", "job", "passed on", "taken"] {
        guards.push(hold(&locks, key).await);
    }
    let transaction = session(&database.url(), "BEGIN").await;
    tie(&transaction, guards[2].lease()).await.unwrap();
    spawn(other.lock("awaited").wait(LONG).acquire());
    until_waiting(&locks, "awaited", 1).await;
    let release = |key: &str, keep_ms: u32| {
        let token = database.sql(&format!(
            "SELECT token FROM distributed_lock.holder WHERE name = 'lock:{key}'"
        ));
        format!(
            r#"{{"do": "release", "names": ["lock:{key}"], "token": "{token}", "keep_ms": {keep_ms}, "namespace": "lock:"}}"#
        )
    };
    let acquire = |names: &str, mode: &str| {
        let (token, max_holders) = (
            database.sql("SELECT gen_random_uuid()"),
            if mode == "exclusive" { 1 } else { 3 },
        );
        format!(
            r#"{{"do": "acquire", "names": [{names}], "token": "{token}", "value": "v", "mode": "{mode}",
                "max_holders": {max_holders}, "ttl_ms": 600000}}"#
        )
    };
    let requests = [
        acquire(r#""lock:passed on""#, "exclusive"),
        release("plain", 0),
        release("kept", 600_000),
        release("tied", 0),
        release("awaited", 0),
        release("job", 0),
        release("passed on", 0),
        acquire(r#""lock:taken""#, "exclusive"),
        acquire(r#""lock:free""#, "exclusive"),
        acquire(r#""lock:read""#, "shared"),
        acquire(r#""lock:pool""#, "permits"),
        acquire(r#""lock:from", "lock:to""#, "exclusive"),
        acquire(r#""lock:to""#, "exclusive"),
    ];
    // This session makes its query plans on nearly empty tables, and reuses them on full ones.
    let client = session(&database.url(), "").await;
    let effect = async |batches: &[String]| {
        client
            .batch_execute("BEGIN; SET LOCAL synchronous_commit = off")
            .await
            .unwrap();
        let mut replies = Vec::new();
        for batch in batches {
            // A grant has the field `old_snapshot` only if its search was slow, which depends on
            // the machine's load.
            let apply = r#"SELECT regexp_replace(regexp_replace(reply::text, ', "old_snapshot": \w+', ''), '[0-9]{4,}', 'N', 'g')
                FROM jsonb_array_elements(distributed_lock.apply($1::text::jsonb)) reply"#;
            let rows = client.query(&in_schema(apply), &[&format!("[{batch}]")]).await.unwrap();
            replies.extend(rows.iter().map(|row| row.get::<_, String>(0)));
        }
        let read = "SELECT sum(pg_stat_get_xact_tuples_returned(oid))::bigint, current_setting('synchronous_commit') \
            FROM pg_class WHERE relnamespace = 'distributed_lock'::regnamespace";
        let read = client.query_one(&in_schema(read), &[]).await.unwrap();
        let state = "SELECT concat(regexp_replace(current_setting('distributed_lock.messages', true), '[0-9]{16}', 'N'), \
            ARRAY(SELECT (name, token, mode, is_released) FROM distributed_lock.holder WHERE name LIKE 'lock:%' ORDER BY 1))";
        replies.push(client.query_one(&in_schema(state), &[]).await.unwrap().get(0));
        client.batch_execute("ROLLBACK").await.unwrap();
        (replies, read.get::<_, i64>(0), read.get::<_, String>(1))
    };
    let together = [requests.join(",")];
    effect(&together).await;
    database.sql(
        "INSERT INTO distributed_lock.job (id, namespace, key, job_group, position, payload, state_at, stored_at, first_due_at, due_at, delay_ms, attempts) \
         SELECT gen_random_uuid(), 'lock:', 'a', CASE WHEN n = 1 THEN '5 lock:job' ELSE n::text END, n, '', now(), now(), now(), now(), 0, 1 \
         FROM generate_series(1, 5000) n; \
         INSERT INTO distributed_lock.holder SELECT n, gen_random_uuid(), '', 'exclusive', 1, 1, false, 'infinity' FROM generate_series(1, 5000) n",
    );
    let (replies, rows_read, _) = effect(&together).await;
    assert!((1..1_000).contains(&rows_read), "{rows_read}");
    assert_eq!(replies, effect(&requests).await.0);
    // Only a batch with grants commits synchronously.
    let grants: Vec<_> = (0..8).map(|id| acquire(&format!(r#""{id}a""#), "exclusive")).collect();
    assert_eq!(effect(&[grants.join(",")]).await.2, "on");
    assert_eq!(effect(&[vec![release("plain", 0); 8].join(",")]).await.2, "off");
}

#[tokio::test]
async fn statements_are_pipelined_at_high_latency() {
    // A connection without replies soon counts as stalled, and sends no more. A busy machine can
    // miss that moment, so the whole attempt is repeated.
    eventually("two statements are in flight", TIMEOUT, async || {
        let database = TestDatabase::new();
        let proxy = Proxy::with_rtt(database.port(), Duration::from_millis(20));
        let locks = connect(&database.url_at(proxy.port())).await;
        let _measures_the_latency = hold(&locks, "a").await;
        proxy.swallow_replies(true);
        let both = async {
            for key in ["first", "second"] {
                spawn(locks.lock(key).acquire());
                while proxy.requests_with(&format!("lock:{key}")) == 0 {
                    tokio::time::sleep(Duration::from_millis(5)).await;
                }
            }
        };
        tokio::time::timeout(lock_tests::SOON, both).await.is_ok()
    })
    .await;
}

/// The waiter must not poll while a short body runs. That request would be refused, and need a retry.
#[tokio::test]
async fn waiter_sends_one_request_at_high_latency() {
    const CALLS: usize = 30;
    let database = TestDatabase::new();
    let proxy = Proxy::with_rtt(database.port(), Duration::from_millis(100));
    let builder = lock_runtime::LockManager::builder().url(database.url_at(proxy.port()));
    let locks = builder.hand_off(false).connect().await.unwrap();
    let call = |_| {
        let request = locks.lock("a").wait(Duration::from_secs(60));
        request.run(async { tokio::time::sleep(Duration::from_millis(10)).await })
    };
    futures_util::future::try_join_all((0..CALLS).map(call)).await.unwrap();
    let acquires = proxy.requests_with(r#""do":"acquire""#);
    assert!((CALLS..CALLS * 3 / 2).contains(&acquires), "{acquires}");
}

/// Opening the `LISTEN` connection wakes all waiters. That must not cause extra requests later.
#[tokio::test]
async fn multi_key_waiter_ignores_stale_notification() {
    const CALLS: usize = 16;
    let database = TestDatabase::new();
    let proxy = Proxy::with_rtt(database.port(), Duration::from_millis(60));
    let locks = connect(&database.url_at(proxy.port())).await;
    let call = |number| {
        let request = locks.lock_all([format!("own:{number}"), "a".to_owned()]);
        let body = async { tokio::time::sleep(Duration::from_millis(170)).await };
        request.wait(Duration::from_secs(60)).run(body)
    };
    futures_util::future::try_join_all((0..CALLS).map(call)).await.unwrap();
    // One request joins the wait queue, and one gets the lock.
    let acquires = proxy.requests_with(r#""do":"acquire""#);
    assert!((CALLS..CALLS * 3).contains(&acquires), "{acquires}");
}

#[tokio::test]
async fn waiters_and_refused_calls_write_nothing() {
    let mut server = PostgresServer::start();
    server.set("autovacuum", "off");
    let proxy = Proxy::to_port(server.port());
    let locks = connect(&format!("postgres://shop@127.0.0.1:{}/shop", proxy.port())).await;
    let _guard = hold(&locks, "a").await;
    for locks in vec![locks.clone(); 100] {
        spawn(async move { hold(&locks, "a").await });
    }
    until_waiting(&locks, "a", 100).await;
    // The row gets the terms of a direct grant only when the manager listens for notifications.
    let waiter = || server.sql("SELECT waiter FROM distributed_lock.waiter WHERE grant_terms IS NOT NULL");
    eventually("the waiter accepts a grant", TIMEOUT, async || !waiter().is_empty()).await;
    let row = waiter();
    // Only a transaction that writes, or locks a row, gets an id.
    let next_id = || server.sql("SELECT pg_snapshot_xmax(pg_current_snapshot())");
    let (before, requests) = (next_id(), proxy.requests_with(r#"[{"#));
    assert!(is_taken(&locks, "a").await);
    eventually("the waiters poll", TIMEOUT, async || {
        proxy.requests_with(r#"[{"#) > requests + 8
    })
    .await;
    assert_eq!(next_id(), before, "{row} is now {}", waiter());
}

#[tokio::test]
async fn call_with_too_many_keys_fails_before_any_request() {
    let locks = lock_runtime::LockManager::connect_lazy("postgres://127.0.0.1:1").unwrap();
    let keys = (0..1_001).map(|id| id.to_string());
    let error = locks.lock_all(keys).acquire().await.unwrap_err();
    assert_says(&error, "1001 keys, but this backend allows at most 1000");
    assert!(!error.is_unavailable(), "a retry cannot help");
}

#[tokio::test]
async fn old_snapshot_causes_warning_but_no_long_scan() {
    const USES: u32 = 50_000;
    let (traces, server) = (lock_tests::traces::Traces::of_process(), PostgresServer::start());
    let locks = connect(&server.url()).await;
    // A transaction causes no warning in its first second.
    let _snapshot = session(
        &server.url(),
        "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT pg_sleep(1)",
    )
    .await;
    for _ in 0..2 {
        // Simulate `USES` earlier acquires: leave their dead rows, and use up some transaction ids.
        server.sql(&format!(
            "INSERT INTO distributed_lock.holder SELECT 'lock:a', gen_random_uuid(), '', 'exclusive', \
             distributed_lock.epoch_us(now()), 1, false, now() FROM generate_series(1, {USES}); DELETE FROM distributed_lock.holder"
        ));
        server.sql("DO $$ BEGIN FOR i IN 1 .. 2100 LOOP PERFORM pg_current_xact_id(); COMMIT; END LOOP; END $$");
        hold(&locks, "a").await.release().await.unwrap();
    }
    let warnings = traces.events(|event| event.is_warning() && event.fields.say("old snapshot"));
    assert_eq!(warnings.len(), 1);

    let guard = hold(&locks, "a").await;
    let request = r#"{"do": "acquire", "names": ["lock:a"], "token": "00000000-0000-4000-8000-000000000000", "value": "",
        "mode": "exclusive", "max_holders": 1, "ttl_ms": 1000, "calls": 1, "waited_ms": 0, "position_ms": 1500}"#;
    let release =
        r#"{"do": "release", "names": ["lock:a"], "token": "00000000-0000-4000-8000-000000000000", "keep_ms": 0}"#;
    let visited = server.sql(&format!(
        "SELECT sum(pg_stat_get_xact_tuples_returned(indexrelid)) FROM pg_index \
         WHERE indrelid = 'distributed_lock.holder'::regclass AND (SELECT distributed_lock.apply('[{request}, {release}]')) IS NOT NULL"
    ));
    assert!((1..USES / 100).contains(&visited.parse().unwrap()), "{visited}");
    assert!(is_taken(&locks, "a").await);
    guard.release().await.unwrap();
}

#[tokio::test]
async fn backlog_is_counted_without_reading_all_jobs() {
    let database = TestDatabase::new();
    let locks = connect(&database.url()).await;
    database.sql(
        "INSERT INTO distributed_lock.job (id, namespace, key, position, is_new, payload, state_at, stored_at, first_due_at, due_at, delay_ms, attempts) \
         SELECT gen_random_uuid(), 'lock:', 'a', n, n > 30000, '', now() + (n <= 7)::int * interval '1 day', now(), now(), now(), 0, 1 \
         FROM generate_series(1, 30002) n; UPDATE distributed_lock.namespace SET jobs = 30000",
    );
    let counts = locks.queue().counts().await.unwrap();
    assert_eq!((counts.due, counts.retrying), (29_995, 7));
    let visited = database.sql(
        r#"SELECT sum(pg_stat_get_xact_tuples_returned(indexrelid)) FROM pg_index WHERE indrelid = 'distributed_lock.job'::regclass
           AND (SELECT distributed_lock.apply('[{"do": "count", "namespace": "lock:"}]')) IS NOT NULL"#,
    );
    assert!((1..15_000).contains(&visited.parse().unwrap()), "{visited}");
}

#[tokio::test]
async fn dropping_default_manager_guard_closes_all_connections() {
    #[lock_runtime::distributed_lock(key = "order", on_conflict = "retry")]
    async fn ship() -> Result<(), lock_runtime::LockError> {
        tokio::task::yield_now().await;
        Ok(())
    }

    let database = TestDatabase::new();
    let guard = connect(&database.url()).await.set_default();
    for shipped in join_all((0..3).map(|_| ship())).await {
        shipped.unwrap();
    }
    drop(guard);
    let connections = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND application_name = 'distributed-lock'";
    // Block the runtime here, because the connections must close without its help.
    lock_tests::eventually_blocking("no connections", TIMEOUT, || database.sql(connections) == "0");
}
