//! Leader election with `campaign`.

use std::time::Duration;

use futures_util::FutureExt;
use lock_runtime::{Leadership, LockError, LockManager};
use lock_tests::{Fixture, Topology, each_backend, until_renewed, until_waited_for, within};
use tokio::time::Instant;

use crate::support::{SOON, free_soon, held, held_blocking, ms, soon};

async fn leader(locks: &LockManager) -> Leadership {
    let leadership = locks.lock("controller").renew_every(ms(50)).campaign().unwrap();
    assert!(soon("an election", leadership.changed()).await);
    leadership
}

async fn standby(locks: &LockManager) -> Leadership {
    let leadership = locks.lock("controller").campaign().unwrap();
    until_waited_for(locks, "controller").await;
    assert!(!leadership.is_leader() && leadership.lease().is_none());
    leadership
}

#[tokio::test]
async fn after_a_resignation_the_standby_leads_and_the_campaign_is_over() {
    each_backend(async |fixture: Fixture| {
        let first = leader(fixture.manager()).await;
        let second = standby(fixture.another_manager()).await;
        let (clone, fence) = (first.clone(), first.lease().unwrap().fence());
        first.resign().await;
        assert!(!clone.is_leader());
        assert_eq!(clone.changed().now_or_never(), Some(false));
        assert!(soon("the next leader", second.changed()).await);
        assert!(second.lease().unwrap().fence() > fence);
        second.resign().await;
        assert!(!held(fixture.manager(), "controller").await);
        assert_eq!(clone.changed().now_or_never(), None);
    })
    .await;
}

#[tokio::test]
async fn the_last_drop_ends_the_campaign_of_a_leader_and_of_a_standby() {
    each_backend(async |fixture: Fixture| {
        let first = leader(fixture.manager()).await;
        let second = standby(fixture.another_manager()).await;
        let clone = first.clone();
        drop((first, second));
        assert!(clone.is_leader() && held(fixture.manager(), "controller").await);
        drop(clone);
        free_soon(fixture.manager(), "controller").await;
    })
    .await;
}

#[tokio::test]
async fn after_a_loss_the_replica_campaigns_again() {
    each_backend(async |fixture: Fixture| {
        let leadership = leader(fixture.manager()).await;
        let lease = leadership.lease().unwrap();
        assert!(fixture.another_manager().force_release("controller").await.unwrap());
        while !soon("a change", leadership.changed()).await {}
        assert!(!lease.is_held() && leadership.lease().unwrap().fence() > lease.fence());
    })
    .await;
}

#[tokio::test]
async fn a_shutdown_ends_the_leadership_at_once_but_keeps_the_lock_for_the_cleanup() {
    each_backend(async |fixture: Fixture| {
        let first = leader(fixture.manager()).await;
        let second = standby(fixture.another_manager()).await;
        let lease = first.lease().unwrap();
        let cleanup = async {
            assert!(!first.changed().await && !first.is_leader());
            until_renewed(&lease).await;
            assert!(!second.is_leader());
            first.resign().await;
        };
        let both = async { tokio::join!(cleanup, fixture.manager().shutdown(SOON * 100)) };
        soon("the shutdown", both).await;
        assert!(soon("the next leader", second.changed()).await);
        let late = fixture.manager().lock("controller").campaign();
        assert!(matches!(late, Err(LockError::ShutDown { .. })));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn without_a_resignation_the_lock_is_released_when_the_grace_period_ends() {
    let connect = || LockManager::connect("memory://campaign-grace");
    let (one, two) = (connect().await.unwrap(), connect().await.unwrap());
    let (_first, second) = (leader(&one).await, standby(&two).await);
    let (began, grace) = (Instant::now(), Duration::from_secs(50));
    let (is_leader, ()) = tokio::join!(second.changed(), one.shutdown(grace));
    assert!(is_leader && (grace..grace + SOON).contains(&began.elapsed()));
}

#[test]
fn a_campaign_needs_no_runtime() {
    let locks = LockManager::in_memory();
    let leadership = locks.lock("controller").campaign().unwrap();
    lock_tests::eventually_blocking("an election", SOON, || leadership.is_leader());
    drop(leadership);
    lock_tests::eventually_blocking("the release", SOON, || !held_blocking(&locks, "controller"));
}

#[tokio::test]
async fn a_leader_with_one_permit_excludes_calls_with_more() {
    let locks = LockManager::in_memory();
    let leadership = locks.lock("controller").permits(1).campaign().unwrap();
    assert!(soon("an election", leadership.changed()).await);
    assert!(
        locks
            .lock("controller")
            .permits(2)
            .try_acquire()
            .await
            .unwrap()
            .is_none()
    );
}

#[test]
fn a_bad_key_or_option_is_an_error_of_campaign_itself() {
    let locks = LockManager::in_memory();
    let controller = || locks.lock("controller");
    for request in [
        controller().wait(SOON),
        controller().ttl(ms(1)),
        controller().permits(0),
        controller().permits(2),
        controller().shared(),
    ] {
        assert!(matches!(request.campaign(), Err(LockError::InvalidOption { .. })));
    }
    for request in [locks.lock(""), locks.lock_all(["a", ""]), locks.lock_all([""; 0])] {
        assert!(matches!(request.campaign(), Err(LockError::InvalidKey { .. })));
    }
}

#[tokio::test]
async fn the_standby_leads_within_three_round_trips_of_a_resignation() {
    for topology in [Topology::Redis, Topology::Postgres] {
        // A long round trip, so that the machine's load does not matter.
        let rtt = ms(300);
        let fixture = Fixture::remote(topology, rtt).await;
        let first = fixture
            .manager()
            .lock("controller")
            .renew_every(rtt * 2)
            .campaign()
            .unwrap();
        assert!(soon("an election", first.changed()).await);
        let second = standby(fixture.another_manager()).await;
        // Gives the standby time to subscribe.
        until_renewed(&first.lease().unwrap()).await;
        let both = async { tokio::join!(first.resign(), second.changed()) };
        assert!(within(rtt * 3, "the next leader", both).await.1);
    }
}
