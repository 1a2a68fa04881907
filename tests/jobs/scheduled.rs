//! `enqueue(…).delay(…)` and `.at(…)`.

use std::time::{Duration, SystemTime};

use lock_runtime::jobs::{JobState, Outcome};
use lock_runtime::{LockError, LockManager};
use lock_tests::each_backend;

use crate::functions::{rebuild, ship};
use crate::support::{Action, Shop, WorkerTask, get_job, ms, until_done};

const DAY: Duration = Duration::from_secs(86_400);

#[tokio::test]
async fn idle_worker_runs_job_at_its_time_before_later_one() {
    each_backend(async |fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        let call = |name: &str| ship(&shop, 7, name.into(), Action::Succeed);
        // Behind a pooler, no job is announced.
        let interval = if fixture.name() == "pgbouncer" { ms(200) } else { DAY };
        let worker = WorkerTask::start(shop.worker(fixture.another_manager()).poll_interval(interval));
        let tomorrow = SystemTime::now() + DAY;
        let reminder = locks.queue().enqueue(call("reminder")).at(tomorrow).await.unwrap();
        assert_eq!(call("direct").await.unwrap(), Outcome::Done(7));

        let began = SystemTime::now();
        until_done(locks, locks.queue().enqueue(call("soon")).delay(ms(300)).await.unwrap()).await;
        assert!(began.elapsed().unwrap() >= ms(300));
        assert_eq!(shop.started(), ["direct", "soon"]);
        let reminder = get_job(locks, reminder).await;
        assert_eq!(reminder.state(), JobState::Scheduled);
        assert!(reminder.next_attempt_at().unwrap().duration_since(tomorrow).unwrap() <= ms(1));
        worker.stop().await;
    })
    .await;
}

#[tokio::test]
async fn time_is_refused_for_function_with_coalesce() {
    let locks = LockManager::in_memory();
    let shop = Shop::new(&locks);
    let enqueue = || locks.queue().enqueue(rebuild(&shop, 7, "job".into(), Action::Succeed));
    for (job, name) in [(enqueue().delay(DAY), "delay"), (enqueue().at(SystemTime::now()), "at")] {
        let error = job.await.unwrap_err();
        assert!(matches!(error, LockError::InvalidOption { option, .. } if option == name));
        assert!(error.to_string().contains("hold_at_least"), "{error}");
    }
    let counts = locks.queue().counts().await.unwrap();
    assert_eq!((counts.due, counts.scheduled), (0, 0));
}

#[tokio::test]
async fn time_is_limited_to_hundred_years() {
    each_backend(async |fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        let enqueue = || locks.queue().enqueue(ship(&shop, 7, "job".into(), Action::Succeed));
        let latest = enqueue().delay(36_500 * DAY).await.unwrap();
        assert_eq!(get_job(locks, latest).await.state(), JobState::Scheduled);
        for too_late in [
            enqueue().delay(Duration::MAX),
            enqueue().at(SystemTime::now() + 40_000 * DAY),
        ] {
            let refused = too_late.await;
            assert!(matches!(refused, Err(LockError::InvalidOption { .. })), "{refused:?}");
        }
    })
    .await;
}
