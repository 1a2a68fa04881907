//! `TiedTransaction::enqueue`: the namespace of the job, and its time.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use accounts::Error;
use lock_runtime::jobs::{IntoJob, JobId, JobOutcome, JobState, PreparedJob};
use lock_runtime::postgres::TiedTransaction;
use lock_runtime::{LockManager, distributed_lock};
use lock_test_postgres::in_schema;
use lock_tests::within;
use sqlx::PgPool;

use crate::support::*;

struct Tenant {
    locks: LockManager,
    pool: PgPool,
}

impl Tenant {
    async fn of(bank: &Bank) -> Self {
        let builder = LockManager::builder().sqlx_pool(&bank.pool).namespace("tenant");
        Self {
            locks: builder.connect().await.unwrap(),
            pool: bank.pool.clone(),
        }
    }
}

type SentAt = OnceLock<SystemTime>;

#[distributed_lock(key = "mail", on_conflict = "queue")]
async fn send_mail(#[state] sent_at: &SentAt) -> Result<(), Error> {
    sent_at.get_or_init(SystemTime::now);
    Ok(())
}

#[distributed_lock(key = "audit", on_conflict = "queue", manager = locks)]
async fn audit(#[state] locks: &LockManager) -> Result<(), Error> {
    Ok(())
}

/// Commits even if the job is refused, so that a test sees whatever `enqueue` has written.
#[distributed_lock(key = "order", manager = tenant.locks)]
async fn commit_job(tenant: &Tenant, job: impl IntoJob) -> Result<sqlx::Result<JobId>, Error> {
    let mut tx = TiedTransaction::begin(&tenant.pool).await?;
    let job_id = tx.enqueue(job).await;
    tx.commit().await?;
    Ok(job_id)
}

/// Runs a worker until the job is done. Returns when it has sent a mail, if it has.
async fn run_job(locks: &LockManager, job_id: JobId) -> Option<SystemTime> {
    let sent_at = Arc::new(SentAt::new());
    let done = async { assert_eq!(locks.queue().wait(job_id).await.unwrap(), JobOutcome::Done) };
    let worker = locks.worker().state(Arc::clone(&sent_at)).state(locks.clone());
    within(SOON, "the job", worker.run_until(done)).await.unwrap();
    sent_at.get().copied()
}

#[tokio::test]
async fn job_runs_in_namespace_of_locked_body() {
    let bank = Bank::open().await;
    let (tenant, _guard) = (Tenant::of(&bank).await, bank.locks.set_default());
    let job_id = commit_job(&tenant, send_mail(&SentAt::new())).await.unwrap().unwrap();
    assert!(bank.locks.queue().get(job_id).await.unwrap().is_none());
    assert!(run_job(&tenant.locks, job_id).await.is_some());
}

#[tokio::test]
async fn job_prepared_for_another_namespace_is_refused() {
    let bank = Bank::open().await;
    let (tenant, _guard) = (Tenant::of(&bank).await, bank.locks.set_default());
    let job = PreparedJob::new(send_mail(&SentAt::new())).unwrap();
    let error = commit_job(&tenant, job).await.unwrap().unwrap_err();
    assert!(error.to_string().contains("namespace"), "{error}");
    assert_eq!(bank.server.sql("SELECT count(*) FROM distributed_lock.job"), "0");
}

#[tokio::test]
async fn job_that_names_its_manager_runs_in_that_namespace() {
    let bank = Bank::open().await;
    let tenant = Tenant::of(&bank).await;
    let prepared = commit_job(&tenant, PreparedJob::new(audit(&bank.locks)).unwrap()).await;
    for job_id in [prepared, commit_job(&tenant, audit(&bank.locks)).await] {
        run_job(&bank.locks, job_id.unwrap().unwrap()).await;
    }
}

#[tokio::test]
async fn delayed_job_is_scheduled_until_its_time() {
    const DELAY: Duration = Duration::from_secs(1);
    let bank = Bank::open().await;
    let (began, unused) = (SystemTime::now(), SentAt::new());
    let body = async {
        let mut tx = TiedTransaction::begin(&bank.pool).await?;
        let later = [
            tx.enqueue(send_mail(&unused)).delay(HOUR).await?,
            tx.enqueue(send_mail(&unused)).at(began + HOUR).await?,
        ];
        let soon = tx.enqueue(send_mail(&unused)).delay(DELAY).await?;
        tx.commit().await.map(|()| (soon, later))
    };
    let (soon, later) = bank.locks.lock("order").run(body).await.unwrap().unwrap();
    assert!(run_job(&bank.locks, soon).await.unwrap() >= began + DELAY);
    for job_id in later {
        let job = bank.locks.queue().get(job_id).await.unwrap().unwrap();
        assert_eq!(job.state(), JobState::Scheduled);
    }
}

#[tokio::test]
async fn job_of_stack_goes_to_top_tied_lease() {
    #[distributed_lock(key = "local", manager = LockManager::in_memory())]
    #[distributed_lock(key = "order", manager = bank.locks)]
    #[distributed_lock(key = "limit", manager = limits)]
    async fn place(bank: &Bank, limits: &LockManager) -> Result<[JobId; 3], Error> {
        let (mut tx, unused) = (TiedTransaction::begin(&bank.pool).await?, SentAt::new());
        let job_ids = [
            tx.enqueue(send_mail(&unused)).await?,
            tx.enqueue(PreparedJob::new(send_mail(&unused))?).await?,
            limits
                .lock("nested")
                .run(async { tx.enqueue(send_mail(&unused)).await })
                .await??,
        ];
        tx.commit().await?;
        Ok(job_ids)
    }
    let bank = Bank::open().await;
    for limits in [Tenant::of(&bank).await.locks, LockManager::in_memory()] {
        for job_id in place(&bank, &limits).await.unwrap() {
            assert!(bank.locks.queue().get(job_id).await.unwrap().is_some());
        }
    }
}

#[distributed_lock(key = "order", manager = tenant.locks)]
async fn enqueue_without_commit(tenant: &Tenant) -> Result<sqlx::Result<JobId>, Error> {
    let mut tx = TiedTransaction::begin(&tenant.pool).await?;
    Ok(tx.enqueue(audit(&tenant.locks)).await)
}

#[tokio::test]
async fn missing_table_is_named_with_its_cure() {
    let bank = Bank::open().await;
    let tenant = Tenant::of(&bank).await;
    bank.server.sql("DROP TABLE distributed_lock.job CASCADE");
    let error = enqueue_without_commit(&tenant).await.unwrap().unwrap_err().to_string();
    assert!(
        error.contains(&in_schema("distributed_lock.job")) && error.contains(&in_schema("postgres::SCHEMA`")),
        "{error}"
    );
}

#[distributed_lock(key = "letter:<to>", on_conflict = "queue")]
async fn send_letter(to: u32, _text: String) -> Result<(), Error> {
    Ok(())
}

const AWKWARD: &str = "\"{a,b}\" \\ 'c' NULL \0 ü";

#[distributed_lock(key = "newsletter", manager = tenant.locks)]
async fn publish(tenant: &Tenant, commits: bool) -> Result<Vec<JobId>, Error> {
    let mut tx = TiedTransaction::begin(&tenant.pool).await?;
    let ids = tx
        .enqueue_all((0..2_001).map(|to| send_letter(to, AWKWARD.to_owned())))
        .await?;
    let later = tx.enqueue_all([0, 1].map(|to| send_letter(to, String::new())));
    later.delay(Duration::from_secs(3_600)).await?;
    if commits {
        tx.commit().await?;
    }
    Ok(ids)
}

#[tokio::test]
async fn list_of_several_batches_is_stored_only_by_its_commit() {
    let bank = Bank::open().await;
    let tenant = Tenant::of(&bank).await;
    publish(&tenant, false).await.unwrap();
    let ids = publish(&tenant, true).await.unwrap();
    let queue = tenant.locks.queue();
    let counts = queue.counts().await.unwrap();
    assert_eq!((counts.due, counts.scheduled), (2_001, 2));
    let last = queue.get(ids[2_000]).await.unwrap().unwrap();
    assert_eq!(last.key().as_str(), "letter:2000");
    assert!(
        last.arguments().contains(r#""\"{a,b}\" \\ 'c' NULL \u0000 ü""#),
        "{}",
        last.arguments()
    );
}

#[tokio::test]
async fn tie_and_job_follow_the_schema_of_the_lease() {
    let bank = Bank::open().await;
    let builder = LockManager::builder().sqlx_pool(&bank.pool).schema("order");
    let tenant = Tenant {
        locks: builder.connect().await.unwrap(),
        pool: bank.pool.clone(),
    };
    let job_id = commit_job(&tenant, send_mail(&SentAt::new())).await.unwrap().unwrap();
    assert_eq!(bank.locks.queue().counts().await.unwrap().due, 0);
    assert!(run_job(&tenant.locks, job_id).await.is_some());

    let list = tenant.locks.lock("order").fingerprint(()).run_once(HOUR, async {
        let mut tx = TiedTransaction::begin(&bank.pool).await?;
        let ids = tx
            .enqueue_all([&tenant.locks, &bank.locks, &tenant.locks].map(audit))
            .await?;
        tx.commit_with(ids.len()).await
    });
    assert_eq!(list.await.unwrap().unwrap(), 3);
    assert_eq!(bank.locks.queue().counts().await.unwrap().due, 1);
    assert_eq!(tenant.locks.queue().counts().await.unwrap().due, 2);

    let _default = bank.locks.set_default();
    let foreign = PreparedJob::new(send_mail(&SentAt::new())).unwrap();
    let error = commit_job(&tenant, foreign).await.unwrap().unwrap_err();
    assert!(error.to_string().contains("the job is in the schema"), "{error}");
}
