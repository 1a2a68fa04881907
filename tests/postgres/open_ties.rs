//! A tied transaction may stay open after its lease has ended, and block other calls. Their errors
//! must name the transaction, because a blocked call may be running inside it.

use std::pin::pin;
use std::time::Duration;

use futures_util::future::join_all;
use lock_runtime::{LockError, LockManager, current, distributed_lock};
use lock_tests::traces::{Traced, Traces};
use lock_tests::{Fixture, TIMEOUT, Topology, eventually, poll_until, until_waited_for};
use tokio_postgres::Client;
use tracing::instrument::WithSubscriber;

use crate::support::*;

/// An open transaction of the application.
struct Transaction {
    client: Client,
    pid: String,
}

impl Transaction {
    async fn begin(fixture: &Fixture) -> Self {
        let client = session(fixture.url(), "BEGIN").await;
        let row = client.query_typed_one("SELECT pg_backend_pid()::text", &[]).await;
        let pid = row.unwrap().get(0);
        Self { client, pid }
    }

    async fn tie(&self) {
        tie(&self.client, &current().unwrap()).await.unwrap();
    }

    /// Commits, and panics if the transaction was aborted. `COMMIT` alone would report success then.
    async fn commit(&self) {
        self.client.batch_execute("SELECT 1; COMMIT").await.unwrap();
    }

    #[track_caller]
    fn assert_blocks<T: std::fmt::Debug>(&self, result: Result<T, LockError>) {
        let error = result.unwrap_err();
        assert!(error.is_conflict(), "{error}");
        assert_says(
            &error,
            &format!("an open tied transaction (PostgreSQL pid {})", self.pid),
        );
    }
}

#[distributed_lock(keys = keys, permits = permits, ttl = LONG, on_conflict = "retry", wait = wait, manager = locks)]
async fn book(
    locks: &LockManager,
    transaction: &Transaction,
    (keys, permits): (&[&str], u32),
    wait: Duration,
) -> Result<(), LockError> {
    transaction.tie().await;
    Ok(())
}

#[distributed_lock(key = "a", ttl = LONG, manager = locks)]
async fn book_or_fail(locks: &LockManager, transaction: &Transaction) -> Result<(), LockError> {
    transaction.tie().await;
    Ok(())
}

/// Returns an empty recorder. A global subscriber is installed too, or `tracing` could cache the
/// event as disabled when another test reaches it first.
fn new_traces() -> Traces {
    Traces::of_process();
    Traces::default()
}

fn warnings(traces: &Traces) -> Vec<Traced> {
    traces.events(|event| event.is_warning() && event.fields.say("open tied transaction"))
}

#[tokio::test]
async fn second_call_in_transaction_warns_and_waits_for_commit() {
    let test = async |topology, keys| {
        let fixture = Fixture::remote(topology, Duration::from_millis(40)).await;
        let (locks, transaction, traces) = (fixture.manager(), Transaction::begin(&fixture).await, new_traces());
        book(locks, &transaction, (&["a"], 1), TIMEOUT).await.unwrap();

        let mut second = pin!(book(locks, &transaction, (keys, 1), TIMEOUT).with_subscriber(traces.clone()));
        let warned = eventually("the warning", SECOND, async || !warnings(&traces).is_empty());
        poll_until(&mut second, warned).await;
        transaction.commit().await;
        second.await.unwrap();

        let [warning] = &warnings(&traces)[..] else {
            panic!("{:?}", warnings(&traces));
        };
        let fields = ["key", "pid", "owner", "function"].map(|name| warning.fields.get(name));
        assert_eq!(fields, ["a", &transaction.pid, "one", "postgres::open_ties::book"]);
    };
    test(Topology::Postgres, &["a"]).await;
    test(Topology::PgBouncer, &["b", "a"]).await;
}

#[tokio::test]
async fn conflict_names_open_transaction_which_can_still_commit() {
    each_way(async |fixture| {
        let (locks, transaction) = (fixture.manager(), Transaction::begin(&fixture).await);
        book_or_fail(locks, &transaction).await.unwrap();
        let error = book_or_fail(locks, &transaction).await.unwrap_err();
        assert_says(&error, "that `one` in `postgres::open_ties::book_or_fail`");
        assert_says(&error, "commit that transaction first");
        transaction.assert_blocks(Err::<(), _>(error));
        let wanted = [(&["a"][..], 1), (&["b", "a"], 1), (&["a", "c"], 1), (&["a"], 2)];
        let calls = join_all(wanted.map(|wanted| book(locks, &transaction, wanted, SECOND)));
        let (results, reader) = tokio::join!(calls, locks.lock("a").shared().wait(SECOND).acquire());
        results.into_iter().for_each(|result| transaction.assert_blocks(result));
        transaction.assert_blocks(reader);
        transaction.commit().await;
        drop(hold(locks, "a").await);
    })
    .await;
}

#[tokio::test]
async fn conflict_names_transaction_whose_lease_has_ended() {
    each_way(async |fixture| {
        let (locks, other) = (fixture.manager(), fixture.another_manager());
        let (healthy, transaction) = (Transaction::begin(&fixture).await, Transaction::begin(&fixture).await);
        let oldest = other.lock("a").permits(2).ttl(LONG).acquire().await.unwrap();
        tie(&healthy.client, oldest.lease()).await.unwrap();
        book(locks, &transaction, (&["a"], 2), TIMEOUT).await.unwrap();
        let error = book(locks, &transaction, (&["a"], 2), Duration::ZERO)
            .await
            .unwrap_err();
        assert_says(&error, "that `one` in");
        transaction.assert_blocks(Err::<(), _>(error));

        // Readers do not block each other, but their transaction blocks a writer.
        for _ in 0..2 {
            locks.lock("b").shared().ttl(LONG).run(transaction.tie()).await.unwrap();
        }
        transaction.assert_blocks(book(locks, &transaction, (&["b"], 1), Duration::ZERO).await);
        transaction.commit().await;
    })
    .await;
}

#[tokio::test]
async fn many_ties_in_savepoints_are_found_with_few_advisory_locks() {
    let fixture = Fixture::postgres().await;
    let (locks, transaction) = (fixture.manager(), Transaction::begin(&fixture).await);
    for number in 0..20 {
        transaction.client.batch_execute("SAVEPOINT step").await.unwrap();
        let key = number.to_string();
        book(locks, &transaction, (&[&key], 1), TIMEOUT).await.unwrap();
        transaction.client.batch_execute("RELEASE step").await.unwrap();
    }
    for key in ["0", "19"] {
        transaction.assert_blocks(book(locks, &transaction, (&[key], 1), Duration::ZERO).await);
    }
    let count = format!(
        "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND pid = {}",
        transaction.pid
    );
    assert_eq!(sql(&fixture, &count), "17");
}

#[tokio::test]
async fn many_refused_calls_cause_one_warning_per_function() {
    let (fixture, traces) = (Fixture::postgres().await, new_traces());
    for _ in 0..2 {
        let (locks, transaction) = (fixture.manager(), Transaction::begin(&fixture).await);
        book_or_fail(locks, &transaction).await.unwrap();
        sql(
            &fixture,
            "UPDATE distributed_lock.holder SET until = until - interval '1 s'",
        );
        let crowd = join_all((0..100).map(|_| book_or_fail(locks, &transaction)));
        for result in crowd.with_subscriber(traces.clone()).await {
            transaction.assert_blocks(result);
        }
        assert_eq!(warnings(&traces).len(), 1);
        transaction.commit().await;
    }
}

#[tokio::test]
async fn commit_soon_after_release_causes_no_warning() {
    each_way(async |fixture| {
        let (locks, other, traces) = (fixture.manager(), fixture.another_manager(), new_traces());
        let (guard, transaction) = (hold(locks, "a").await, Transaction::begin(&fixture).await);
        tie(&transaction.client, guard.lease()).await.unwrap();
        let error = other.lock("a").wait(Duration::ZERO).acquire().await.unwrap_err();
        assert_says(&error, "is held by `one`");

        let mut waiter = pin!(hold(other, "a").with_subscriber(traces.clone()));
        poll_until(&mut waiter, until_waited_for(locks, "a")).await;
        let released = std::time::Instant::now();
        guard.release().await.unwrap();
        assert!(is_taken(other, "a").with_subscriber(traces.clone()).await);
        transaction.commit().await;
        // On a busy machine the commit may really be late, and then the warning is correct.
        let was_late = released.elapsed() >= SECOND / 2;
        drop(waiter.await);
        assert!(was_late || warnings(&traces).is_empty(), "{:?}", warnings(&traces));
    })
    .await;
}

#[tokio::test]
async fn conflict_never_names_unrelated_transaction() {
    let fixture = Fixture::postgres().await;
    let locks = fixture.manager();
    let transactions = [Transaction::begin(&fixture).await, Transaction::begin(&fixture).await];
    for transaction in &transactions {
        for number in 0..18 {
            let key = format!("{}:{number}", transaction.pid);
            transaction.client.batch_execute("SAVEPOINT step").await.unwrap();
            // Only the last tie runs inside its savepoint.
            let (before, after) = if number < 17 {
                ("RELEASE step", "")
            } else {
                ("", "RELEASE step")
            };
            transaction.client.batch_execute(before).await.unwrap();
            book(locks, transaction, (&[&key], 1), TIMEOUT).await.unwrap();
            transaction.client.batch_execute(after).await.unwrap();
        }
    }
    let refusal = async |key: String| locks.lock(key).wait(Duration::ZERO).acquire().await;
    for transaction in &transactions {
        transaction.assert_blocks(refusal(format!("{}:16", transaction.pid)).await);
        let error = refusal(format!("{}:17", transaction.pid)).await.unwrap_err();
        assert_says(&error, "an open tied transaction (listed in `pg_stat_activity`");
    }

    let committed = Transaction::begin(&fixture).await;
    let request = locks.lock("kept").hold_at_least(LONG);
    request.run(committed.tie()).await.unwrap();
    committed.commit().await;
    assert_says(&refusal("kept".to_owned()).await.unwrap_err(), "is held by `one`");
}

#[tokio::test]
async fn conflict_names_open_transaction_despite_hold_at_least() {
    each_way(async |fixture| {
        let (locks, transaction, traces) = (fixture.manager(), Transaction::begin(&fixture).await, new_traces());
        let request = || locks.lock("a").ttl(LONG).hold_at_least(2 * LONG);
        request().run(transaction.tie()).await.unwrap();

        let second = request().wait(LONG).backoff(LONG / 2, LONG / 2).acquire();
        let mut second = pin!(second.with_subscriber(traces.clone()));
        let warned = eventually("the warning", TIMEOUT, async || !warnings(&traces).is_empty());
        poll_until(&mut second, warned).await;
        assert_eq!(warnings(&traces)[0].fields.get("pid"), transaction.pid);
        let refusal = async || fixture.another_manager().lock("a").wait(Duration::ZERO).acquire().await;
        transaction.assert_blocks(refusal().await);
        transaction.commit().await;
        assert_says(&refusal().await.unwrap_err(), "is held by `one`");
    })
    .await;
}

#[distributed_lock(key = "a", ttl = LONG, on_conflict = "skip", manager = locks)]
async fn book_or_skip(locks: &LockManager, transaction: &Transaction) -> Result<Option<()>, LockError> {
    transaction.tie().await;
    Ok(Some(()))
}

#[tokio::test]
async fn call_skipped_because_of_open_transaction_warns_at_once() {
    each_way(async |fixture| {
        let (locks, transaction, traces) = (fixture.manager(), Transaction::begin(&fixture).await, new_traces());
        assert_eq!(book_or_skip(locks, &transaction).await.unwrap(), Some(()));
        let second = book_or_skip(locks, &transaction).with_subscriber(traces.clone());
        assert_eq!(second.await.unwrap(), None);
        assert_eq!(warnings(&traces).len(), 1);
        transaction.commit().await;
    })
    .await;
}
