//! What the CLI shows after the server's clock was ahead, and has been corrected.

use std::time::Duration;

use lock_runtime::jobs::JobState;
use lock_runtime::{LockError, LockManager, distributed_lock};
use lock_tests::{Backend, TIMEOUT, eventually_blocking, on_each_server, spawn};

use crate::support::run;

const DAY: Duration = Duration::from_secs(86_400);

#[on_each_server]
#[tokio::test(flavor = "multi_thread")]
async fn schedule_with_tick_in_future_is_paused_until_forgotten(backend: Backend) {
    let server = backend.start();
    let (url, locks) = (server.url(), LockManager::connect(server.url()).await.unwrap());
    let has_status = |status: &str| run(&url, &["schedules", "--json"]).output.contains(status);
    let start = || spawn(locks.schedule("report").every(DAY, async |_| Ok::<_, String>(())));
    let first = start();
    eventually_blocking("a success", TIMEOUT, || server.has_succeeded("lock:report"));
    first.abort();
    assert!(first.await.is_err());
    server.set_clock_back(DAY * 7);
    assert!(has_status(r#""status":"paused""#));
    for command in [&["schedules"][..], &["show", "report"]] {
        assert!(
            run(&url, command)
                .line("in the future")
                .contains("distributed-lock forget")
        );
    }
    assert_eq!(run(&url, &["forget", "report", "--yes"]).code, 0);
    start();
    eventually_blocking("another success", TIMEOUT, || has_status(r#""status":"ok""#));
}

#[distributed_lock(key = "invoice:<fails>", on_conflict = "queue", retry_delay = "1h")]
async fn invoice(fails: bool) -> Result<(), LockError> {
    if fails {
        Err(LockError::conflict("printer"))
    } else {
        Ok(())
    }
}

#[on_each_server]
#[tokio::test(flavor = "multi_thread")]
async fn job_with_time_in_future_is_a_problem_until_retried(backend: Backend) {
    let server = backend.start();
    let (url, locks) = (server.url(), LockManager::connect(server.url()).await.unwrap());
    let queue = locks.queue();
    let failed = queue.enqueue(invoice(true)).await.unwrap();
    assert_eq!(locks.worker().run_until_idle().await.unwrap().failures().len(), 1);
    let new = queue.enqueue(invoice(false)).await.unwrap();
    assert!(!run(&url, &["queue"]).output.contains("Problem"));
    server.set_clock_back(DAY);
    for job_id in [new, failed] {
        let problem = run(&url, &["queue"]).line("in the future");
        assert!(problem.contains(&format!("queue retry {job_id}")), "{problem}");
        assert_eq!(run(&url, &["queue", "retry", &job_id.to_string()]).code, 0);
        assert_eq!(queue.get(job_id).await.unwrap().unwrap().state(), JobState::Due);
    }
    assert!(!run(&url, &["queue"]).output.contains("Problem"));
    assert_eq!(locks.worker().run_until_idle().await.unwrap().done(), 1);
}
