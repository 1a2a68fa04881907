//! `retry_if`: errors that no retry can cure.

use std::sync::Arc;
use std::time::Duration;

use lock_runtime::jobs::FailureReason;
use lock_runtime::{LockManager, distributed_lock};
use lock_tests::{Backend, Fixture, Proxy, TIMEOUT, each_backend, eventually, on_each_server};

use crate::functions::ship_no_retry;
use crate::support::{Action, Shop, ShopError, WorkerTask, fail, until_dead, until_done};

#[tokio::test]
async fn permanent_error_is_dead_letter_at_once_and_key_goes_on() {
    each_backend(async |fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        let enqueue = |name: &str, action| locks.queue().enqueue(ship_no_retry(&shop, 7, name.into(), action));
        let invalid = enqueue("invalid", fail()).await.unwrap();
        let flaky = enqueue("flaky", Action::Recover).await.unwrap();
        let worker = shop.work(locks);
        until_done(locks, flaky).await;
        assert_eq!(shop.started(), ["invalid", "flaky", "flaky", "flaky"]);
        let dead = until_dead(locks, invalid).await;
        assert_eq!((dead.cause(), dead.attempts_made()), (Some(FailureReason::Failed), 1));
        assert_eq!(dead.last_error(), Some("the shop cannot: no stock"));
        worker.stop().await;
    })
    .await;
}

#[tokio::test]
async fn error_after_unnoticed_loss_of_lease_is_retried() {
    #[distributed_lock(key = "fenced", on_conflict = "queue", retry_delay = "1ms", attempts = 2, retry_if = |_| false)]
    async fn write(#[state] operator: &LockManager) -> Result<(), ShopError> {
        operator.force_release("fenced").await?;
        Err(ShopError::Refused("stale fencing token".to_owned()))
    }
    each_backend(async |fixture| {
        let (locks, operator) = (fixture.manager(), fixture.another_manager());
        let job_id = locks.queue().enqueue(write(operator)).await.unwrap();
        let worker = WorkerTask::start(locks.worker().state(operator.clone()));
        assert_eq!(until_dead(locks, job_id).await.attempts_made(), 2);
        worker.stop().await;
    })
    .await;
}

#[on_each_server]
#[tokio::test]
async fn outage_that_costs_no_lease_does_not_overrule_permanent_error(backend: Backend) {
    #[distributed_lock(key = "invalid", on_conflict = "queue", retry_delay = "1ms", retry_if = |_| false)]
    async fn validate(#[state] proxy: &Arc<Proxy>) -> Result<(), ShopError> {
        proxy.refuse(true);
        proxy.cut();
        Err(ShopError::Refused("invalid".to_owned()))
    }
    let server = backend.start();
    let (direct, proxy) = (Fixture::on(&*server).await, Arc::new(Proxy::to(&*server)));
    let locks = LockManager::connect(proxy.url()).await.unwrap();
    let job_id = locks.queue().enqueue(validate(&proxy)).await.unwrap();
    let worker = WorkerTask::start(locks.worker().state(Arc::clone(&proxy)));
    eventually("the outage", TIMEOUT, async || proxy.refused() > 0).await;
    tokio::time::sleep(Duration::from_secs(7)).await;
    proxy.refuse(false);
    assert_eq!(until_dead(direct.manager(), job_id).await.attempts_made(), 1);
    worker.stop().await;
}
