//! Leader election with `campaign` and `lead`.

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::FutureExt;
use lock_runtime::{Fence, Leadership, Lease, LockError, LockManager};
use lock_tests::common::{BELOW_DEFAULT_WAIT, LONG, free_soon, held, ms, soon};
use lock_tests::{TIMEOUT, each_backend, spawn, until_renewed, until_waited_for, within};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::time::Instant;

use crate::support::held_blocking;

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
async fn resign_ends_campaign_and_promotes_standby() {
    each_backend(async |fixture| {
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
async fn dropping_last_handle_ends_campaign() {
    each_backend(async |fixture| {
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
async fn campaign_reacquires_lock_after_loss() {
    each_backend(async |fixture| {
        let leadership = leader(fixture.manager()).await;
        let lease = leadership.lease().unwrap();
        assert!(fixture.another_manager().force_release("controller").await.unwrap());
        while !soon("a change", leadership.changed()).await {}
        assert!(!lease.is_held() && leadership.lease().unwrap().fence() > lease.fence());
    })
    .await;
}

#[tokio::test]
async fn shutdown_ends_leadership_but_keeps_lock_until_resign() {
    each_backend(async |fixture| {
        let first = leader(fixture.manager()).await;
        let second = standby(fixture.another_manager()).await;
        let lease = first.lease().unwrap();
        let cleanup = async {
            assert!(!first.changed().await && !first.is_leader());
            until_renewed(&lease).await;
            assert!(!second.is_leader());
            first.resign().await;
        };
        let both = async { tokio::join!(cleanup, fixture.manager().shutdown(LONG)) };
        soon("the shutdown", both).await;
        assert!(soon("the next leader", second.changed()).await);
        let late = fixture.manager().lock("controller").campaign();
        assert!(matches!(late, Err(LockError::ShutDown { .. })));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn leader_lock_is_released_when_grace_period_ends() {
    let connect = || LockManager::connect("memory://campaign-grace");
    let (one, two) = (connect().await.unwrap(), connect().await.unwrap());
    let (_first, second) = (leader(&one).await, standby(&two).await);
    let (began, grace) = (Instant::now(), Duration::from_secs(50));
    let (is_leader, ()) = tokio::join!(second.changed(), one.shutdown(grace));
    assert!(is_leader && (grace..grace + BELOW_DEFAULT_WAIT).contains(&began.elapsed()));
}

#[test]
fn campaign_works_without_runtime() {
    let locks = LockManager::in_memory();
    let leadership = locks.lock("controller").campaign().unwrap();
    lock_tests::eventually_blocking("an election", BELOW_DEFAULT_WAIT, || leadership.is_leader());
    drop(leadership);
    lock_tests::eventually_blocking("the release", BELOW_DEFAULT_WAIT, || {
        !held_blocking(&locks, "controller")
    });
}

#[tokio::test]
async fn leader_with_permits_1_excludes_call_with_permits_2() {
    let locks = LockManager::in_memory();
    let leadership = locks.lock("controller").permits(1).campaign().unwrap();
    assert!(soon("an election", leadership.changed()).await);
    let other = locks.lock("controller").permits(2).try_acquire().await;
    assert!(other.unwrap().is_none());
}

#[test]
fn campaign_rejects_invalid_keys_and_options() {
    let locks = LockManager::in_memory();
    let controller = || locks.lock("controller");
    for request in [
        controller().wait(BELOW_DEFAULT_WAIT),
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

/// Which replica leads, and its fencing token.
type Led = (&'static str, Fence);

/// A leader's endless work. It panics if two replicas lead at the same time.
struct Projection {
    leads: Arc<AtomicBool>,
    began: UnboundedSender<Led>,
}

impl Projection {
    fn new() -> (Arc<Self>, UnboundedReceiver<Led>) {
        let (began, led) = unbounded_channel();
        let leads = Arc::default();
        (Arc::new(Self { leads, began }), led)
    }

    async fn run(self: Arc<Self>, replica: &'static str, lease: Lease) {
        struct Leads(Arc<AtomicBool>);
        impl Drop for Leads {
            fn drop(&mut self) {
                self.0.store(false, Ordering::SeqCst);
            }
        }
        assert!(!self.leads.swap(true, Ordering::SeqCst), "{replica} is a second leader");
        let _leads = Leads(Arc::clone(&self.leads));
        self.began.send((replica, lease.fence())).unwrap();
        pending().await
    }
}

fn replica(
    locks: &LockManager,
    name: &'static str,
    projection: &Arc<Projection>,
) -> tokio::task::JoinHandle<Result<(), LockError>> {
    let (locks, projection) = (locks.clone(), Arc::clone(projection));
    spawn(async move {
        let request = locks.lock("projector").renew_every(ms(50));
        request.lead(|lease| Arc::clone(&projection).run(name, lease)).await
    })
}

#[tokio::test]
async fn shutdown_stops_lead_and_next_replica_takes_over() {
    each_backend(async |fixture| {
        let (projection, mut led) = Projection::new();
        let (one, two) = (fixture.manager().clone(), fixture.another_manager().clone());
        let first = replica(&one, "one", &projection);
        let (name, fence) = within(BELOW_DEFAULT_WAIT, "a leader", led.recv()).await.unwrap();
        assert_eq!(name, "one");
        let second = replica(&two, "two", &projection);
        // The leader's work never ends, so the shutdown must not wait for the grace period.
        within(BELOW_DEFAULT_WAIT, "the shutdown", one.shutdown(LONG)).await;
        let ended = within(BELOW_DEFAULT_WAIT, "the end of the first", first).await.unwrap();
        assert!(matches!(ended, Err(LockError::ShutDown { .. })), "{ended:?}");
        let (name, next) = within(BELOW_DEFAULT_WAIT, "the next leader", led.recv()).await.unwrap();
        assert_eq!(name, "two");
        assert!(next > fence);
        second.abort();
    })
    .await;
}

#[tokio::test]
async fn lead_restarts_work_after_lost_lease() {
    each_backend(async |fixture| {
        let (projection, mut led) = Projection::new();
        let leading = replica(fixture.manager(), "one", &projection);
        let (_, fence) = within(BELOW_DEFAULT_WAIT, "a leader", led.recv()).await.unwrap();
        assert!(fixture.another_manager().force_release("projector").await.unwrap());
        // No other replica competes, so the same one leads again.
        let (_, next) = within(TIMEOUT * 3, "a new leader", led.recv()).await.unwrap();
        assert!(next > fence);
        leading.abort();
    })
    .await;
}

#[tokio::test]
async fn lead_returns_output_and_releases_lock() {
    each_backend(async |fixture| {
        let locks = fixture.manager();
        let output = locks.lock("job").lead(|lease| async move { lease.is_held() }).await;
        assert!(output.unwrap());
        assert!(fixture.another_manager().inspect("job").await.unwrap().is_none());
    })
    .await;
}

#[tokio::test]
async fn lead_fails_at_once_on_permanent_errors() {
    let locks = LockManager::in_memory();
    let invalid = locks.lock("").lead(|_| pending::<()>()).await;
    assert!(matches!(invalid, Err(LockError::InvalidKey { .. })), "{invalid:?}");
    let inside = locks.lock("job").run(locks.lock("job").lead(|_| pending::<()>())).await;
    assert!(matches!(inside, Ok(Err(LockError::Reentered { .. }))), "{inside:?}");
    for (request, wrong) in [
        (locks.lock("job").wait(ms(5)), "wait"),
        (locks.lock("job").continue_when_lost(), "continue_when_lost"),
    ] {
        match request.lead(|_| pending::<()>()).await {
            Err(LockError::InvalidOption { option, .. }) => assert_eq!(option, wrong),
            other => panic!("{other:?}"),
        }
    }
    assert!(locks.lock("job").wait_forever().lead(async |_| ()).await.is_ok());
}
