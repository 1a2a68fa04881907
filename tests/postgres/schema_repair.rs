//! Parts of the schema are dropped, as by a migration tool, and are created again.

use lock_runtime::jobs::JobOutcome;
use lock_runtime::postgres::SCHEMA;
use lock_runtime::{LockError, LockManager, distributed_lock};
use lock_test_postgres::{PostgresServer, TestDatabase, in_schema};
use lock_tests::traces::Traces;
use lock_tests::{TIMEOUT, eventually, spawn, within};

use crate::support::*;

/// Everything about the schema's objects, apart from their ids.
const CATALOG: &str = "SELECT string_agg(line, E'\n' ORDER BY line) FROM (
    SELECT concat_ws(' ', relname, relkind, relowner::regrole, reloptions, pg_get_indexdef(c.oid),
        ARRAY(SELECT unnest(relacl)::text ORDER BY 1),
        ARRAY(SELECT pg_get_constraintdef(oid) FROM pg_constraint WHERE conrelid = c.oid ORDER BY 1),
        ARRAY(SELECT (attname, atttypid, attnotnull, attcollation, pg_get_expr(adbin, adrelid))::text
            FROM pg_attribute LEFT JOIN pg_attrdef ON (adrelid, adnum) = (attrelid, attnum)
            WHERE attrelid = c.oid ORDER BY attnum))
    FROM pg_class c WHERE relnamespace = 'distributed_lock'::regnamespace
    UNION ALL
    SELECT concat_ws(' ', oid::regprocedure, proowner::regrole, md5(pg_get_functiondef(oid)),
        ARRAY(SELECT unnest(proacl)::text ORDER BY 1))
    FROM pg_proc WHERE pronamespace = 'distributed_lock'::regnamespace) objects (line)";

/// A `DROP` for each object that can be dropped by itself, for all tables, and for all sequences.
const DROPS: &str = "SELECT format('DROP %s %s CASCADE',
        CASE relkind WHEN 'r' THEN 'TABLE' WHEN 'S' THEN 'SEQUENCE' ELSE 'INDEX' END, oid::regclass)
    FROM pg_class WHERE relnamespace = 'distributed_lock'::regnamespace AND relname NOT LIKE '%pkey'
    UNION ALL
    SELECT format('ALTER TABLE %s DROP CONSTRAINT %I', conrelid::regclass, conname)
    FROM pg_constraint WHERE connamespace = 'distributed_lock'::regnamespace AND contype IN ('p', 'c')
    UNION ALL
    SELECT format('DROP %s %s CASCADE', CASE relkind WHEN 'r' THEN 'TABLE' ELSE 'SEQUENCE' END,
        string_agg(oid::regclass::text, ', '))
    FROM pg_class WHERE relnamespace = 'distributed_lock'::regnamespace AND relkind IN ('r', 'S') GROUP BY relkind
    UNION ALL
    SELECT format('DROP ROUTINE %s CASCADE', oid::regprocedure)
    FROM pg_proc WHERE pronamespace = 'distributed_lock'::regnamespace";

#[distributed_lock(key = "repaired:<number>", on_conflict = "queue", manager = locks)]
async fn job(#[state] locks: &LockManager, number: u32) -> Result<(), LockError> {
    Ok(())
}

async fn pay(locks: &LockManager, receipt: u32) -> Result<u32, LockError> {
    locks
        .lock("payment")
        .fingerprint(())
        .run_once(LONG, async { Ok(receipt) })
        .await?
}

#[tokio::test]
async fn script_restores_each_object_with_its_owner_and_permissions() {
    let server = PostgresServer::start();
    let superuser = session(&server.url().replace("shop@", "postgres@"), "CREATE ROLE limited").await;
    let catalog = async || {
        superuser
            .query_one(&in_schema(CATALOG), &[])
            .await
            .unwrap()
            .get::<_, String>(0)
    };
    session(&server.url(), SCHEMA).await;
    let drops = server.sql(DROPS);
    assert!(drops.lines().count() > 100, "{drops}");
    let hardening = grants_from_guide() + "REVOKE ALL ON ALL ROUTINES IN SCHEMA distributed_lock FROM PUBLIC";
    for permissions in ["", &hardening] {
        superuser.batch_execute(&in_schema(permissions)).await.unwrap();
        let fresh = catalog().await;
        for drop in drops.lines() {
            superuser
                .batch_execute(&in_schema(&format!("{drop}; {SCHEMA}")))
                .await
                .unwrap();
            assert_eq!(catalog().await, fresh, "{drop}");
        }
    }
}

#[tokio::test]
async fn connect_restores_each_kind_of_object_and_says_what_is_lost() {
    let traces = Traces::of_process();
    each_way_to_own_server(async |server, url| {
        connect(url).await;
        let fresh = server.sql(CATALOG);
        for (kind, name, lost) in [
            ("TABLE", "expiring_value", "cached results"),
            ("TABLE", "holder", "held locks"),
            ("TABLE", "job", "the jobs"),
            ("TABLE", "namespace", "no lock"),
            ("TABLE", "version", "no lock"),
            ("SEQUENCE", "fence", "no lock"),
            ("ROUTINE", "run(text, bigint)", "no lock"),
            ("ROUTINE", "settle(text)", "no lock"),
        ] {
            let warnings = || {
                let mut warnings = traces.warnings("have been created again");
                let name = name.split('(').next().unwrap();
                warnings.retain(|warning| warning.fields.get("objects").split(", ").any(|object| object == name));
                warnings.iter().filter(|warning| warning.fields.say(lost)).count()
            };
            let before = warnings();
            server.sql(&format!("DROP {kind} distributed_lock.{name} CASCADE"));
            pay(&connect(url).await, 1).await.unwrap();
            assert_eq!(server.sql(CATALOG), fresh, "{name}");
            assert!(warnings() > before, "{name}");
        }
    })
    .await;
}

#[tokio::test]
async fn running_manager_names_missing_table_and_works_after_script() {
    let database = TestDatabase::new();
    let builder = LockManager::builder().url(database.url());
    let locks = builder.outage_timeout(SECOND).connect().await.unwrap();
    let guard = hold(&locks, "held").await;
    database.sql("DROP TABLE distributed_lock.expiring_value");
    let enqueued = locks.queue().enqueue(job(&locks, 1)).await;
    for error in [pay(&locks, 1).await.unwrap_err(), enqueued.unwrap_err()] {
        assert_says(&error, "\"expiring_value\"");
        assert_says(&error, "postgres::SCHEMA`");
    }
    database.sql(SCHEMA);
    assert_eq!(pay(&locks, 2).await.unwrap(), 2);
    guard.release().await.unwrap();
}

#[tokio::test]
async fn role_that_cannot_repair_gets_its_locks() {
    let server = PostgresServer::start();
    server.sql(&format!("CREATE ROLE limited LOGIN; {SCHEMA} {}", grants_from_guide()));
    server.sql("DROP TABLE distributed_lock.job CASCADE");
    let locks = connect(&server.url().replace("shop@", "limited@")).await;
    hold(&locks, "a").await.release().await.unwrap();
    assert_says(&locks.queue().counts().await.unwrap_err(), "postgres::SCHEMA`");
}

#[tokio::test]
async fn repair_keeps_locks_results_and_jobs_and_counts_them() {
    let database = TestDatabase::new();
    let locks = connect(&database.url()).await;
    let queue = locks.queue();
    let counts = || database.sql("SELECT jobs, scheduled FROM distributed_lock.namespace");
    let guard = hold(&locks, "held").await;
    pay(&locks, 1).await.unwrap();
    let job_id = queue.enqueue(job(&locks, 1)).await.unwrap();
    queue.enqueue(job(&locks, 2)).await.unwrap();
    queue.enqueue(job(&locks, 3)).delay(LONG).await.unwrap();
    database
        .sql("SET search_path = distributed_lock; DROP TABLE namespace, horizon; DROP SEQUENCE fence, job_position");
    database.sql(SCHEMA);
    assert_eq!(counts(), "2|1");
    let next_fence: u64 = database
        .sql("SELECT nextval('distributed_lock.fence')")
        .parse()
        .unwrap();
    assert!(next_fence > guard.fence().get());
    assert_eq!(pay(&locks, 2).await.unwrap(), 1);
    guard.extend().await.unwrap();
    spawn(locks.worker().state(locks.clone()).run());
    let outcome = within(TIMEOUT, "the job", queue.wait(job_id)).await;
    assert_eq!(outcome.unwrap(), JobOutcome::Done);
    eventually("both jobs are done", TIMEOUT, async || counts() == "0|1").await;

    database.sql(&format!(
        "SET search_path = distributed_lock; DROP TABLE job, holder CASCADE; {SCHEMA}"
    ));
    assert_eq!(counts(), "0|0");
    assert!(guard.extend().await.unwrap_err().is_lost());
    assert!(hold(&locks, "held").await.fence() > guard.fence());
    let job_id = queue.enqueue(job(&locks, 4)).await.unwrap();
    let outcome = within(TIMEOUT, "the job", queue.wait(job_id)).await;
    assert_eq!(outcome.unwrap(), JobOutcome::Done);
}

#[tokio::test]
async fn publication_without_replication_slot_is_no_obstacle() {
    let server = PostgresServer::start();
    server.sql("CREATE PUBLICATION reporting FOR ALL TABLES");
    pay(&connect(&server.url()).await, 1).await.unwrap();
}

#[tokio::test]
async fn install_under_publication_is_refused_and_its_advice_keeps_replication_running() {
    let mut primary = PostgresServer::start();
    let subscriber = PostgresServer::start();
    primary.set("wal_level", "logical");
    let table = "CREATE TABLE bookings (id int PRIMARY KEY)";
    primary.sql(&format!("{table}; CREATE PUBLICATION reporting FOR ALL TABLES"));
    subscriber.sql(table);
    let source = primary.url().replace("shop@", "postgres@");
    subscriber.sql(&format!(
        "CREATE SUBSCRIPTION reporting CONNECTION '{source}' PUBLICATION reporting WITH (copy_data = false)"
    ));
    let error = LockManager::connect(primary.url()).await.unwrap_err();
    assert_says(&error, "`reporting`");
    assert_says(&error, "postgres::SCHEMA`");
    let lazy = LockManager::connect_lazy(primary.url()).unwrap();
    assert_says(&pay(&lazy, 1).await.unwrap_err(), "`reporting`");
    assert_eq!(primary.sql("SELECT to_regnamespace('distributed_lock')"), "");
    subscriber.sql(SCHEMA);
    session(&primary.url(), SCHEMA).await;
    pay(&lazy, 1).await.unwrap();
    pay(&connect(&primary.url()).await, 1).await.unwrap();
    primary.sql("INSERT INTO bookings VALUES (7)");
    eventually("the booking", TIMEOUT, async || subscriber.sql("TABLE bookings") == "7").await;
}

#[tokio::test]
async fn repair_under_publication_creates_no_table() {
    let mut server = PostgresServer::start();
    server.set("wal_level", "logical");
    session(&server.url(), SCHEMA).await;
    server.sql(&format!("CREATE ROLE limited LOGIN; {}", grants_from_guide()));
    server.sql("DROP TABLE distributed_lock.job CASCADE; CREATE PUBLICATION reporting FOR ALL TABLES");
    server.sql("SELECT pg_create_logical_replication_slot('reporting', 'pgoutput')");
    let error = LockManager::connect(server.url()).await.unwrap_err();
    assert_says(&error, "`reporting`");
    // This role would create no table anyway.
    let locks = connect(&server.url().replace("shop@", "limited@")).await;
    hold(&locks, "a").await.release().await.unwrap();
    assert_eq!(server.sql("SELECT to_regclass('distributed_lock.job')"), "");
}

#[tokio::test]
async fn connect_builds_no_index_on_table_that_exists_and_warns() {
    let traces = Traces::of_process();
    let database = TestDatabase::new();
    let owner = session(&database.url(), SCHEMA).await;
    let fresh = database.sql(CATALOG);
    let indexes =
        "SELECT count(*) FROM pg_indexes WHERE schemaname = 'distributed_lock' AND indexname ~ '_idx|job_pkey'";
    database.sql(
        "DO $$ BEGIN EXECUTE (SELECT 'DROP INDEX ' || string_agg('distributed_lock.' || indexname, ', ')
            FROM pg_indexes WHERE schemaname = 'distributed_lock' AND indexname ~ '_idx'); END $$;
        ALTER TABLE distributed_lock.job DROP CONSTRAINT job_pkey",
    );
    // The last two make `connect` run the script, for a repair and for an upgrade.
    let changes = [
        "SELECT",
        "DROP FUNCTION distributed_lock.conflict",
        "UPDATE distributed_lock.version SET version = version - 1",
    ];
    for (earlier, change) in changes.into_iter().enumerate() {
        database.sql(change);
        let locks = connect(&database.url()).await;
        assert_eq!(database.sql(indexes), "0", "{change}");
        let mut warnings = traces.warnings("indexes of the schema");
        warnings.retain(|warning| warning.fields.say("job_token_idx") && warning.fields.say("job_pkey"));
        assert_eq!(warnings.len(), earlier + 1, "{change}");
        hold(&locks, "a").await.release().await.unwrap();
    }
    owner.batch_execute(&in_schema(SCHEMA)).await.unwrap();
    assert_eq!(database.sql(CATALOG), fresh);
}

#[tokio::test]
async fn connect_does_not_wait_for_operator_who_builds_index() {
    let database = TestDatabase::new();
    let operator = session(&database.url(), SCHEMA).await;
    database.sql("DROP INDEX distributed_lock.job_token_idx");
    // The script holds this lock while it runs.
    let lock = "SELECT pg_advisory_lock(1819239274, 0), pg_advisory_lock(1819239274, hashtext('distributed_lock'))";
    operator.batch_execute(&in_schema(lock)).await.unwrap();
    hold(&connect(&database.url()).await, "a")
        .await
        .release()
        .await
        .unwrap();
}

#[tokio::test]
async fn errors_say_how_to_restore_primary_key_and_column() {
    let database = TestDatabase::new();
    let owner = session(&database.url(), SCHEMA).await;
    database.sql("ALTER TABLE distributed_lock.namespace DROP CONSTRAINT namespace_pkey");
    let error = LockManager::connect(database.url()).await.unwrap_err();
    assert_says(&error, "run the SQL in `lock_runtime::postgres::SCHEMA`");
    owner.batch_execute(&in_schema(SCHEMA)).await.unwrap();

    database.sql("ALTER TABLE distributed_lock.job DROP attempts");
    let builder = LockManager::builder().url(database.url());
    let locks = builder.outage_timeout(SECOND).connect().await.unwrap();
    let error = locks.queue().enqueue(job(&locks, 1)).await.unwrap_err();
    assert_says(&error, "restores no column");
    database.sql("ALTER TABLE distributed_lock.job ADD attempts bigint NOT NULL");
    locks.queue().enqueue(job(&locks, 1)).await.unwrap();
}

#[tokio::test]
async fn role_is_told_of_missing_version_and_can_lock_after_all_relations_are_restored() {
    let server = PostgresServer::start();
    server.sql(&format!("CREATE ROLE limited LOGIN; {SCHEMA} {}", grants_from_guide()));
    let url = server.url().replace("shop@", "limited@");
    server.sql("DROP TABLE distributed_lock.version");
    let error = LockManager::connect(&url).await.unwrap_err().to_string();
    assert!(
        error.contains("`version`") && error.contains(&in_schema("postgres::SCHEMA`")),
        "{error}"
    );
    server.sql(
        "SET search_path = distributed_lock; DROP SEQUENCE fence, job_position;
        DROP TABLE namespace, holder, waiter, horizon, expiring_value, job CASCADE",
    );
    server.sql(SCHEMA);
    assert_eq!(pay(&connect(&url).await, 1).await.unwrap(), 1);
}
