//! A job that fails, or kills its worker, harms only itself.

use std::sync::Arc;

use futures_util::future::join_all;
use lock_runtime::jobs::{JobOutcome, Outcome};
use lock_runtime::{LockError, LockManager, distributed_lock};
use lock_tests::traces::Traces;
use lock_tests::{Fixture, Proxy, TIMEOUT, each_backend, eventually, within};
use tokio::sync::{Notify, mpsc};
use tokio::time::sleep;

use crate::support::{WorkerTask, enqueue_with, ms, promptly};

/// Job 0 asks the test to kill its worker.
#[distributed_lock(key = "batch:<number>", ttl = "1s", on_conflict = "queue", delay = "10ms", attempts = 2, manager = locks)]
async fn batch(
    #[state] locks: &LockManager,
    #[state] kill: &Arc<Notify>,
    number: u32,
) -> Result<Outcome<()>, LockError> {
    if number == 0 {
        sleep(ms(100)).await;
        kill.notify_one();
        std::future::pending::<()>().await;
    }
    sleep(ms(700)).await;
    Ok(Outcome::Done(()))
}

async fn run_poison_batch(fixture: Fixture, port: u16) {
    let (locks, kill) = (fixture.manager(), Arc::new(Notify::new()));
    let mut tickets = Vec::new();
    for number in 0..4 {
        tickets.push(enqueue_with(locks, &format!("batch:{number}"), batch(locks, &kill, number)).await);
    }
    let workers = async {
        loop {
            let proxy = Proxy::to_port(port);
            let url = fixture
                .url()
                .replace(&format!(":{port}"), &format!(":{}", proxy.port()));
            let own = LockManager::connect(url).await.unwrap();
            let worker = WorkerTask::start(
                own.worker()
                    .job_ttl(ms(1_000))
                    .state(own.clone())
                    .state(Arc::clone(&kill)),
            );
            kill.notified().await;
            proxy.refuse(true);
            proxy.cut();
            worker.abort().await;
        }
    };
    let queue = locks.queue();
    let outcomes = join_all(tickets.iter().map(async |ticket| queue.wait(*ticket).await.unwrap()));
    let outcomes = tokio::select! {
        outcomes = within(TIMEOUT * 2, "the jobs end", outcomes) => outcomes,
        () = workers => unreachable!(),
    };
    assert!(matches!(outcomes[0], JobOutcome::Dead { .. }), "{outcomes:?}");
    assert!(
        outcomes[1..].iter().all(|outcome| *outcome == JobOutcome::Done),
        "{outcomes:?}"
    );
}

#[tokio::test]
async fn only_job_that_kills_workers_becomes_dead_letter() {
    let (redis, postgres) = (Fixture::redis().await, Fixture::postgres().await);
    let ports = (redis.server().unwrap().port(), postgres.database().unwrap().port());
    tokio::join!(run_poison_batch(redis, ports.0), run_poison_batch(postgres, ports.1));
}

#[distributed_lock(key = "saga", on_conflict = "queue", delay = "10ms", manager = locks)]
async fn saga(
    #[state] locks: &LockManager,
    #[state] steps: &mpsc::UnboundedSender<u32>,
    step: u32,
) -> Result<(), LockError> {
    if step < 3 {
        Box::pin(saga(locks, steps, step + 1)).await?;
    }
    steps.send(step).unwrap();
    Ok(())
}

#[tokio::test]
async fn a_body_can_enqueue_the_next_step_for_its_own_key() {
    each_backend(async |fixture| {
        let (locks, (steps, mut done)) = (fixture.manager(), mpsc::unbounded_channel());
        let worker = WorkerTask::start(locks.worker().state(locks.clone()).state(steps.clone()));
        saga(locks, &steps, 1).await.unwrap();
        for step in 1..=3 {
            assert_eq!(promptly("a step", done.recv()).await, Some(step));
        }
        worker.stop().await;
    })
    .await;
}

#[derive(Debug, thiserror::Error)]
enum InvoiceError {
    #[error("the invoice was not written")]
    Write(#[source] std::io::Error),
    #[error(transparent)]
    Lock(#[from] LockError),
}

#[distributed_lock(key = "invoice:<number>", on_conflict = "queue", delay = "1ms", attempts = 3, manager = locks)]
async fn invoice(#[state] locks: &LockManager, number: u32) -> Result<Outcome<()>, InvoiceError> {
    Err(InvoiceError::Write(std::io::Error::other("the printer is on fire")))
}

#[tokio::test]
async fn failed_attempts_are_a_few_warnings_with_all_causes() {
    let (locks, traces) = (LockManager::in_memory(), Traces::of_process());
    for number in 0..50 {
        enqueue_with(&locks, &format!("invoice:{number}"), invoice(&locks, number)).await;
    }
    let worker = WorkerTask::start(locks.worker().state(locks.clone()));
    eventually("all jobs die", TIMEOUT, async || {
        locks.queue().counts().await.unwrap().dead == 50
    })
    .await;
    worker.stop().await;
    let chain = "the invoice was not written: the printer is on fire";
    let warnings = traces.events(|event| event.level == tracing::Level::WARN && event.fields.say(chain));
    assert!((1..=4).contains(&warnings.len()), "{}", warnings.len());
}
