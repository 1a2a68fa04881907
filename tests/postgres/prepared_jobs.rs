//! A job enqueued in the application's transaction exists only if that transaction commits.

use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use lock_runtime::jobs::{Cancellation, JobId, JobOutcome, PreparedJob};
use lock_runtime::{LockError, LockManager, distributed_lock};
use lock_test_postgres::in_schema;
use lock_tests::{Fixture, TIMEOUT, within};
use tokio_postgres::Client;
use tokio_postgres::types::Type;

use crate::support::*;

type Sent = Arc<Mutex<Vec<String>>>;

#[distributed_lock(key = "mail:<id>:send", on_conflict = "queue", retry_delay = "1h", manager = locks)]
async fn send(#[state] locks: &LockManager, #[state] sent: &Sent, id: u32, text: String) -> Result<(), LockError> {
    sent.lock().unwrap().push(text);
    Ok(())
}

async fn enqueue(fixture: &Fixture, sent: &Sent, text: &str) -> (Client, JobId) {
    let transaction = session(fixture.url(), "BEGIN ISOLATION LEVEL SERIALIZABLE").await;
    let job = PreparedJob::new(send(fixture.manager(), sent, 1, text.to_owned())).unwrap();
    transaction
        .query_typed(&in_schema(PreparedJob::SQL), &[(&job.value(), Type::TEXT)])
        .await
        .unwrap();
    (transaction, job.id())
}

#[tokio::test]
async fn uncommitted_job_neither_runs_nor_delays_other_jobs() {
    each_way(async |fixture| {
        let (locks, sent) = (fixture.another_manager(), Sent::default());
        let scene = async {
            let (open, lost) = enqueue(&fixture, &sent, "rolled back").await;
            let late = enqueue(&fixture, &sent, "late").await;
            for (transaction, job_id) in [enqueue(&fixture, &sent, "early").await, late] {
                transaction.batch_execute("COMMIT").await.unwrap();
                let outcome = within(5 * SECOND, "the job", locks.queue().wait(job_id)).await;
                assert_eq!(outcome.unwrap(), JobOutcome::Done);
            }
            open.batch_execute("ROLLBACK").await.unwrap();
            assert!(locks.queue().get(lost).await.unwrap().is_none());
        };
        let worker = locks.worker().state(locks.clone()).state(sent.clone());
        worker.run_until(scene).await.unwrap();
        assert_eq!(*sent.lock().unwrap(), ["early", "late"]);
    })
    .await;
}

#[tokio::test]
async fn prepared_jobs_keep_order_and_can_be_cancelled() {
    each_way(async |fixture| {
        let (locks, sent, mut job_ids) = (fixture.manager(), Sent::default(), Vec::new());
        let guard = hold(locks, "mail:1:send").await;
        for text in ["1", "cancelled", "3"] {
            let (transaction, job_id) = enqueue(&fixture, &sent, text).await;
            transaction.batch_execute("COMMIT").await.unwrap();
            job_ids.push(job_id);
            if text == "1" {
                send(locks, &sent, 1, "2".to_owned()).await.unwrap();
            }
        }
        assert_eq!(locks.queue().cancel(job_ids[1]).await.unwrap(), Cancellation::Cancelled);
        drop(guard);
        let worker = locks.worker().state(locks.clone()).state(sent.clone());
        within(TIMEOUT, "the jobs", worker.run_until(locks.queue().wait(job_ids[2])))
            .await
            .unwrap();
        assert_eq!(*sent.lock().unwrap(), ["1", "2", "3"]);
        assert_eq!(sql(&fixture, "SELECT jobs FROM distributed_lock.namespace"), "0");
    })
    .await;
}

#[test]
fn error_explains_why_job_cannot_be_prepared() {
    let prepare = |locks| PreparedJob::new(send(&locks, &Sent::default(), 1, String::new())).unwrap_err();
    assert_says(&prepare(LockManager::in_memory()), "transaction's PostgreSQL database");
    let small = LockManager::builder().url("postgres://127.0.0.1:1").max_job_size(5);
    assert_says(&prepare(small.connect_lazy().unwrap()), "max_job_size");
    assert_says(
        &PreparedJob::new(async { Ok::<(), ()>(()) }).unwrap_err(),
        "on_conflict = \"queue\"",
    );
}

#[test]
fn prepared_job_must_be_exactly_one_direct_call() {
    let (locks, sent) = (
        LockManager::connect_lazy("postgres://127.0.0.1:1").unwrap(),
        Sent::default(),
    );
    let call = |id| send(&locks, &sent, id, String::new());
    let waits = async { call(1).await.and(std::future::pending::<Result<(), _>>().await) };
    assert_says(&PreparedJob::new(waits).unwrap_err(), "expected one call");
    let both = async { call(1).await.and(call(2).await) };
    assert_says(&PreparedJob::new(both).unwrap_err(), "expected one call");
}

#[tokio::test]
async fn backlog_whose_ties_outlast_their_jobs_starves_no_call() {
    use lock_tests::{TIMEOUT, eventually, spawn};

    #[distributed_lock(key = "a", on_conflict = "queue")]
    async fn leave_open(#[state] client: &std::sync::Arc<tokio_postgres::Client>) -> Result<(), LockError> {
        client.batch_execute("BEGIN").await.unwrap();
        run_tie(client, &lock_runtime::postgres::Tie::current()?).await.unwrap();
        Ok(())
    }
    let fixture = lock_tests::Fixture::postgres().await;
    let (locks, client) = (fixture.manager(), std::sync::Arc::new(session(fixture.url(), "").await));
    let mut job_ids = Vec::new();
    for _ in 0..3 {
        job_ids.push(locks.queue().enqueue(leave_open(&client)).await.unwrap());
    }
    spawn(
        locks
            .worker()
            .state(client.clone())
            .run_until(std::future::pending::<()>()),
    );
    locks.queue().wait(job_ids[0]).await.unwrap();
    lock_tests::until_waited_for(locks, "a").await;
    let call = spawn(fixture.another_manager().lock("a").acquire());
    for job_id in &job_ids[..2] {
        locks.queue().wait(*job_id).await.unwrap();
        let both_wait = async || {
            locks
                .inspect("a")
                .await
                .unwrap()
                .is_some_and(|holder| holder.waiters() == 2)
        };
        eventually("the call and the next job wait", TIMEOUT, both_wait).await;
        client.batch_execute("COMMIT").await.unwrap();
    }
    let _guard = call.await.unwrap().unwrap();
    assert!(locks.queue().get(job_ids[2]).await.unwrap().is_some());
}

#[tokio::test]
async fn prepared_job_runs_at_its_time() {
    each_way(async |fixture| {
        let (locks, sent) = (fixture.manager(), Sent::default());
        let prepare = |text: &str| PreparedJob::new(send(locks, &sent, 1, text.to_owned())).unwrap();
        let client = session(fixture.url(), "SELECT").await;
        let run = async |job: &PreparedJob| {
            client
                .query_typed(&in_schema(PreparedJob::SQL), &[(&job.value(), Type::TEXT)])
                .await
        };
        let refused = run(&prepare("never").delay(Duration::MAX)).await.unwrap_err();
        assert!(refused.as_db_error().unwrap().message().contains("100 years"));
        run(&prepare("later").at(SystemTime::now() + 3_600 * SECOND))
            .await
            .unwrap();
        assert_eq!(locks.queue().counts().await.unwrap().scheduled, 1);
        let (began, soon) = (SystemTime::now(), prepare("soon").delay(SECOND / 4));
        run(&soon).await.unwrap();

        let worker = locks.worker().state(locks.clone()).state(sent.clone());
        worker
            .run_until(within(TIMEOUT, "the job", locks.queue().wait(soon.id())))
            .await
            .unwrap();
        assert!(began.elapsed().unwrap() >= SECOND / 4);
        assert_eq!(*sent.lock().unwrap(), ["soon"]);
        assert_eq!(locks.queue().counts().await.unwrap().scheduled, 1);
    })
    .await;
}

#[tokio::test]
async fn statement_refuses_time_for_function_with_coalesce() {
    #[distributed_lock(key = "index", on_conflict = "queue", coalesce, manager = locks)]
    async fn rebuild(#[state] locks: &LockManager) -> Result<(), LockError> {
        Ok(())
    }
    let fixture = Fixture::postgres().await;
    let client = session(fixture.url(), "").await;
    let job = || PreparedJob::new(rebuild(fixture.manager())).unwrap();
    let run = async |job: PreparedJob| {
        client
            .query_typed(&in_schema(PreparedJob::SQL), &[(&job.value(), Type::TEXT)])
            .await
    };
    run(job()).await.unwrap();
    for job in [job().delay(SECOND), job().at(SystemTime::now())] {
        assert_says(run(job).await.unwrap_err().as_db_error().unwrap(), "hold_at_least");
    }
}

#[tokio::test]
async fn enqueue_behind_overdue_job_of_transaction_wakes_worker() {
    let fixture = Fixture::postgres().await;
    let (locks, sent) = (fixture.manager(), Sent::default());
    let scene = async {
        let run = async |id, text: &str| {
            let job_id = locks
                .queue()
                .enqueue(send(locks, &sent, id, text.to_owned()))
                .await
                .unwrap();
            within(TIMEOUT, "the job", locks.queue().wait(job_id)).await.unwrap();
        };
        run(2, "warm-up").await;
        // Let the worker's last poll pass.
        tokio::time::sleep(SECOND).await;
        let job = PreparedJob::new(send(locks, &sent, 1, "first".to_owned())).unwrap();
        let (job, client) = (job.delay(SECOND / 10), session(fixture.url(), "").await);
        client
            .query_typed(&in_schema(PreparedJob::SQL), &[(&job.value(), Type::TEXT)])
            .await
            .unwrap();
        tokio::time::sleep(SECOND / 5).await;
        run(1, "second").await;
    };
    let worker = locks.worker().state(locks.clone()).state(sent.clone());
    worker.poll_interval(LONG).run_until(scene).await.unwrap();
    assert_eq!(*sent.lock().unwrap(), ["warm-up", "first", "second"]);
}

#[tokio::test]
async fn poll_admits_no_more_jobs_of_burst_than_it_can_lease() {
    let fixture = Fixture::postgres().await;
    let (locks, sent) = (fixture.manager(), Sent::default());
    let client = session(fixture.url(), "").await;
    for id in 0..200 {
        let job = PreparedJob::new(send(locks, &sent, id, String::new())).unwrap();
        let job = if id % 2 == 0 { job.delay(SECOND / 100) } else { job };
        client
            .query_typed(&in_schema(PreparedJob::SQL), &[(&job.value(), Type::TEXT)])
            .await
            .unwrap();
    }
    let worker = locks.worker().state(locks.clone()).state(sent.clone()).concurrency(1);
    let has_run = lock_tests::eventually("a job", TIMEOUT, async || !sent.lock().unwrap().is_empty());
    worker.run_until(has_run).await.unwrap();
    let admitted: usize = sql(&fixture, "SELECT count(*) FROM distributed_lock.job WHERE NOT is_new")
        .parse()
        .unwrap();
    assert!(admitted <= 4 * (sent.lock().unwrap().len() + 2), "{admitted}");
}

#[tokio::test]
async fn many_jobs_of_one_key_hold_up_no_other_key() {
    for delay in [Duration::ZERO, Duration::from_millis(1)] {
        let fixture = Fixture::postgres().await;
        let client = session(fixture.url(), "").await;
        let mut firsts = Vec::new();
        for (id, count) in [(1, 1_200), (2, 2), (3, 300), (4, 1)] {
            let prepare = || PreparedJob::new(send(fixture.manager(), &Sent::default(), id, String::new())).unwrap();
            let jobs: Vec<_> = std::iter::repeat_with(|| prepare().delay(delay)).take(count).collect();
            let values: Vec<_> = jobs.iter().map(PreparedJob::value).collect();
            client
                .query_typed(&in_schema(PreparedJob::SQL_ALL), &[(&values, Type::TEXT_ARRAY)])
                .await
                .unwrap();
            firsts.push(jobs[0].id().to_string());
        }
        let queue = fixture.manager().queue();
        lock_tests::eventually("all are due", TIMEOUT, async || {
            queue.counts().await.unwrap().due == 1_503
        })
        .await;
        // A real worker would poll again at once.
        let poll = "SELECT FROM distributed_lock.apply(jsonb_build_array(jsonb_build_object(
            'do', 'lease', 'namespace', 'lock:', 'lease_ms', 600000, 'max_bytes', 100000,
            'tokens', ARRAY(SELECT gen_random_uuid() FROM generate_series(1, 5)))))";
        client.batch_execute(&in_schema(poll)).await.unwrap();
        let running = "SELECT id FROM distributed_lock.job WHERE state = 'running' ORDER BY key";
        assert_eq!(sql(&fixture, running), firsts.join("\n"));
        let counts = queue.counts().await.unwrap();
        assert_eq!((counts.due, counts.running, counts.scheduled), (1_499, 4, 0));
    }
}

#[tokio::test]
async fn array_of_jobs_runs_in_its_order_only_if_it_commits() {
    each_way(async |fixture| {
        let (locks, sent) = (fixture.manager(), Sent::default());
        let texts: Vec<_> = (0..201).map(|number| format!("\"{number}\\\0")).collect();
        let mut last = None;
        for end in ["ROLLBACK", "COMMIT"] {
            let prepare = |text: &String| PreparedJob::new(send(locks, &sent, 1, text.clone())).unwrap();
            let jobs: Vec<_> = texts.iter().map(prepare).collect();
            let values: Vec<_> = jobs.iter().map(PreparedJob::value).collect();
            let transaction = session(fixture.url(), "BEGIN").await;
            for values in [&values[..], &[]] {
                transaction
                    .query_typed(&in_schema(PreparedJob::SQL_ALL), &[(&values, Type::TEXT_ARRAY)])
                    .await
                    .unwrap();
            }
            transaction.batch_execute(end).await.unwrap();
            last = jobs.last().map(PreparedJob::id);
        }
        let queue = locks.queue();
        let worker = locks.worker().state(locks.clone()).state(sent.clone());
        worker
            .run_until(within(TIMEOUT, "the jobs", queue.wait(last.unwrap())))
            .await
            .unwrap();
        assert_eq!(*sent.lock().unwrap(), texts);
    })
    .await;
}

#[tokio::test]
async fn delayed_job_overtakes_no_earlier_job_of_its_array() {
    let fixture = Fixture::postgres().await;
    let prepare = || PreparedJob::new(send(fixture.manager(), &Sent::default(), 1, String::new())).unwrap();
    let mut jobs: Vec<_> = std::iter::repeat_with(prepare).take(3_000).collect();
    jobs.push(prepare().delay(Duration::from_millis(1)));
    let values: Vec<_> = jobs.iter().map(PreparedJob::value).collect();
    let client = session(fixture.url(), "").await;
    client
        .query_typed(&in_schema(PreparedJob::SQL_ALL), &[(&values, Type::TEXT_ARRAY)])
        .await
        .unwrap();
    let last = fixture
        .database()
        .unwrap()
        .sql("SELECT id FROM distributed_lock.job ORDER BY position DESC LIMIT 1");
    assert_eq!(last, jobs[3_000].id().to_string());
}
