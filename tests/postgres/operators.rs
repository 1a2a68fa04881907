//! Operators' actions during normal operation: open transactions, failovers, and short-lived roles.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use lock_runtime::jobs::{JobOutcome, Outcome};
use lock_runtime::{LockError, LockManager, distributed_lock};
use lock_test_postgres::{PostgresServer, in_schema};
use lock_tests::{Fixture, Proxy, TIMEOUT, eventually, spawn, within};
use tokio::sync::Semaphore;

use crate::support::{LONG, SECOND, assert_says, connect, hold, is_taken, session, sql, until_waiting};

#[distributed_lock(key = "task:<number>", on_conflict = "queue", retry_delay = "10ms", manager = locks)]
async fn task(#[state] locks: &LockManager, number: u32) -> Result<Outcome<()>, LockError> {
    Ok(Outcome::Done(()))
}

async fn enqueue(locks: &LockManager, number: u32) -> lock_runtime::jobs::JobId {
    let guard = hold(locks, &format!("task:{number}")).await;
    let job_id = task(locks, number).await.unwrap().id().unwrap();
    guard.release().await.unwrap();
    job_id
}

async fn until_done(locks: &LockManager, job_id: lock_runtime::jobs::JobId) {
    let outcome = within(TIMEOUT, "the job", locks.queue().wait(job_id)).await;
    assert_eq!(outcome.unwrap(), JobOutcome::Done);
}

/// Makes calls for another key for two seconds. Fails if a statement waits for a row meanwhile.
async fn assert_nothing_waits(fixture: &Fixture) {
    let observer = session(fixture.url(), "").await;
    let waits =
        "SELECT FROM pg_stat_activity WHERE datname = current_database() AND wait_event IN ('transactionid', 'tuple')";
    for _ in 0..40 {
        assert!(observer.query(waits, &[]).await.unwrap().is_empty());
        hold(fixture.manager(), "other").await.release().await.unwrap();
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test]
async fn open_transaction_on_lock_rows_delays_no_other_key() {
    for statements in [
        "DELETE FROM holder",
        "DELETE FROM holder; DELETE FROM waiter",
        "SELECT FROM waiter FOR KEY SHARE",
        // This makes the row's `xmax` a multixact id, which can be mistaken for an old transaction id.
        &format!(
            "SELECT FROM holder FOR UPDATE; SAVEPOINT later; {}",
            "ROLLBACK TO later; DELETE FROM holder;".repeat(9)
        ),
    ] {
        let fixture = Fixture::postgres().await;
        let locks = fixture.manager();
        let guard = hold(locks, "job").await;
        let waiter = spawn(locks.lock("job").wait(LONG).acquire());
        until_waiting(locks, "job", 1).await;
        let operator = session(
            fixture.url(),
            &format!("BEGIN; SET search_path = distributed_lock; {statements}"),
        )
        .await;
        let (release, forced, ()) = tokio::join!(
            guard.release(),
            locks.force_release("job"),
            assert_nothing_waits(&fixture)
        );
        assert_eq!(release.is_err(), statements.contains("holder"), "{release:?}");
        assert_says(&forced.unwrap_err(), "an open transaction");
        operator.batch_execute("ROLLBACK").await.unwrap();
        drop(within(TIMEOUT, "the waiter", waiter).await.unwrap().unwrap());
    }
}

#[tokio::test]
async fn open_transaction_on_job_row_delays_no_other_job() {
    let fixture = Fixture::postgres().await;
    let locks = fixture.manager();
    let first = enqueue(locks, 1).await;
    let operator = session(fixture.url(), "BEGIN; DELETE FROM distributed_lock.job").await;
    let second = enqueue(locks, 2).await;
    let _worker = spawn(
        locks
            .worker()
            .state(locks.clone())
            .run_until(std::future::pending::<()>()),
    );
    let queue = locks.queue();
    let (cancelled, (), ()) = tokio::join!(
        queue.cancel(first),
        until_done(locks, second),
        assert_nothing_waits(&fixture)
    );
    assert_says(&cancelled.unwrap_err(), "an open transaction");
    operator.batch_execute("ROLLBACK").await.unwrap();
    until_done(locks, first).await;
}

#[tokio::test]
async fn open_transaction_on_expired_result_delays_no_other_key() {
    let fixture = Fixture::postgres().await;
    let pay = || {
        fixture
            .manager()
            .lock("payment")
            .fingerprint(())
            .run_once(LONG, async { Ok::<_, ()>(7) })
    };
    pay().await.unwrap().unwrap();
    sql(&fixture, "UPDATE distributed_lock.expiring_value SET until = now()");
    let operator = session(fixture.url(), "BEGIN; DELETE FROM distributed_lock.expiring_value").await;
    let (paid, ()) = tokio::join!(pay(), async {
        assert_nothing_waits(&fixture).await;
        operator.batch_execute("COMMIT").await.unwrap();
    });
    assert_eq!(paid.unwrap(), Ok(7));
    assert!(fixture.manager().forget("payment").await.unwrap());
}

#[distributed_lock(key = "export", on_conflict = "queue", retry_delay = "10ms", manager = locks)]
async fn export(#[state] locks: &LockManager, #[state] gate: &Arc<Semaphore>) -> Result<Outcome<()>, LockError> {
    gate.acquire().await.unwrap().forget();
    Ok(Outcome::Done(()))
}

#[tokio::test]
async fn running_job_keeps_lease_while_its_row_is_locked() {
    let fixture = Fixture::postgres().await;
    let (locks, gate) = (fixture.manager(), Arc::new(Semaphore::new(0)));
    let guard = hold(locks, "export").await;
    let job_id = export(locks, &gate).await.unwrap().id().unwrap();
    guard.release().await.unwrap();
    let worker = locks
        .worker()
        .job_ttl(3 * SECOND)
        .state(locks.clone())
        .state(Arc::clone(&gate));
    let _worker = spawn(worker.run_until(std::future::pending::<()>()));
    let job = |column| sql(&fixture, &format!("SELECT {column} FROM distributed_lock.job"));
    eventually("the start", TIMEOUT, async || job("state") == "running").await;
    let operator = session(fixture.url(), "BEGIN; SELECT FROM distributed_lock.job FOR UPDATE").await;
    eventually("the row is out of date", TIMEOUT, async || {
        job("state_at < now()") == "t"
    })
    .await;
    // Expire jobs, as the next poll of any worker would.
    let poll = "ROLLBACK; SET search_path = distributed_lock; SELECT expire_jobs('{}', 'lock:', now())";
    operator.batch_execute(&in_schema(poll)).await.unwrap();
    assert_eq!(job("state, stalls"), "running|0");
    gate.add_permits(1);
    until_done(locks, job_id).await;
}

#[tokio::test]
async fn idle_worker_reconnects_to_new_primary_after_failover() {
    let (old, new) = (PostgresServer::start(), PostgresServer::start());
    let address = Proxy::to_port(old.port());
    let locks = connect(&old.url_at(address.port())).await;
    let _worker = spawn(
        locks
            .worker()
            .state(locks.clone())
            .run_until(std::future::pending::<()>()),
    );
    until_done(&locks, enqueue(&locks, 1).await).await;
    assert_eq!(locks.queue().counts().await.unwrap().due, 0);

    address.lead_to_port(new.port());
    old.sql("ALTER SYSTEM SET default_transaction_read_only = on");
    old.sql("SELECT pg_reload_conf()");
    eventually("the reload", TIMEOUT, async || {
        old.sql("SHOW transaction_read_only") == "on"
    })
    .await;
    let direct = connect(&new.url()).await;
    let guard = hold(&direct, "task:2").await;
    let job_id = task(&direct, 2).await.unwrap().id().unwrap();
    let counts = locks.queue().counts().await.unwrap();
    assert_eq!(counts.due + counts.retrying + counts.running, 1);
    assert!(is_taken(&locks, "task:2").await);
    guard.release().await.unwrap();
    until_done(&direct, job_id).await;
}

#[tokio::test]
async fn one_sweep_deletes_all_old_horizons() {
    let fixture = Fixture::postgres().await;
    sql(
        &fixture,
        "INSERT INTO distributed_lock.horizon SELECT 'lock:' || n, n FROM generate_series(1, 5000) n",
    );
    drop(hold(fixture.manager(), "job").await);
    let is_swept = || {
        sql(
            &fixture,
            "SELECT count(*) FROM distributed_lock.horizon WHERE number <= 5000",
        ) == "0"
    };
    eventually("the sweep", TIMEOUT, async || is_swept()).await;
}

#[tokio::test]
async fn locks_work_after_role_that_created_schema_is_dropped() {
    let server = PostgresServer::start();
    server.sql("CREATE ROLE monday LOGIN IN ROLE shop; CREATE ROLE tuesday LOGIN IN ROLE shop");
    server.sql("GRANT CREATE ON DATABASE shop TO monday");
    let role = Arc::new(Mutex::new("monday"));
    let current = Arc::clone(&role);
    let credentials = move || std::future::ready(Ok((*current.lock().unwrap(), "")));
    let builder = LockManager::builder().url(server.url());
    let locks = builder.credentials(credentials).connect().await.unwrap();
    hold(&locks, "job").await.release().await.unwrap();
    *role.lock().unwrap() = "tuesday";
    // `DROP ROLE` fails if the role owns anything. The role's connections stay open, but lose their
    // permissions.
    server.sql("REVOKE ALL ON DATABASE shop FROM monday; DROP ROLE monday");
    hold(&locks, "job").await.release().await.unwrap();
}

#[tokio::test]
async fn credentials_callback_may_outlast_login_timeout() {
    let fixture = Fixture::postgres().await;
    let slow = async || {
        tokio::time::sleep(6 * SECOND).await;
        Ok(("shop", ""))
    };
    let locks = fixture.builder().credentials(slow).connect().await.unwrap();
    hold(&locks, "job").await.release().await.unwrap();
}
