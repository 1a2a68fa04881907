//! `retry_if`: errors that no retry can cure.

use lock_runtime::jobs::FailureReason;
use lock_runtime::{LockError, LockManager, current, distributed_lock};
use lock_tests::each_backend;

use crate::functions::ship_no_retry;
use crate::support::{Action, Shop, fail, until_dead, until_done};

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

#[tokio::test(start_paused = true)]
async fn error_after_lost_lease_is_retried() {
    #[distributed_lock(
        key = "slow", on_conflict = "queue", max_hold = "1s", on_lost = "continue", attempts = 2, retry_if = |_| false
    )]
    async fn slow() -> Result<(), LockError> {
        let lease = current().unwrap();
        lease.lost().await;
        lease.ensure_held()
    }
    let locks = LockManager::in_memory();
    let ticket = locks.queue().enqueue(slow()).await.unwrap();
    locks.worker().run_until(locks.queue().wait(ticket)).await.unwrap();
    assert_eq!(until_dead(&locks, ticket).await.attempts_made(), 2);
}
