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
async fn after_a_resignation_the_standby_leads_and_the_campaign_is_over() {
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
async fn the_last_drop_ends_the_campaign_of_a_leader_and_of_a_standby() {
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
async fn after_a_loss_the_replica_campaigns_again() {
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
async fn a_shutdown_ends_the_leadership_at_once_but_keeps_the_lock_for_the_cleanup() {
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
async fn without_a_resignation_the_lock_is_released_when_the_grace_period_ends() {
    let connect = || LockManager::connect("memory://campaign-grace");
    let (one, two) = (connect().await.unwrap(), connect().await.unwrap());
    let (_first, second) = (leader(&one).await, standby(&two).await);
    let (began, grace) = (Instant::now(), Duration::from_secs(50));
    let (is_leader, ()) = tokio::join!(second.changed(), one.shutdown(grace));
    assert!(is_leader && (grace..grace + BELOW_DEFAULT_WAIT).contains(&began.elapsed()));
}

#[test]
fn a_campaign_needs_no_runtime() {
    let locks = LockManager::in_memory();
    let leadership = locks.lock("controller").campaign().unwrap();
    lock_tests::eventually_blocking("an election", BELOW_DEFAULT_WAIT, || leadership.is_leader());
    drop(leadership);
    lock_tests::eventually_blocking("the release", BELOW_DEFAULT_WAIT, || {
        !held_blocking(&locks, "controller")
    });
}

#[tokio::test]
async fn a_leader_with_one_permit_excludes_calls_with_more() {
    let locks = LockManager::in_memory();
    let leadership = locks.lock("controller").permits(1).campaign().unwrap();
    assert!(soon("an election", leadership.changed()).await);
    let other = locks.lock("controller").permits(2).try_acquire().await;
    assert!(other.unwrap().is_none());
}

#[test]
fn a_bad_key_or_option_is_an_error_of_campaign_itself() {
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

/// Work that never ends. Fails if another replica leads meanwhile.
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
        assert!(!self.leads.swap(true, Ordering::SeqCst), "{replica} is the second one");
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
async fn one_replica_leads_until_its_shutdown_begins_and_then_the_next() {
    each_backend(async |fixture| {
        let (projection, mut led) = Projection::new();
        let (one, two) = (fixture.manager().clone(), fixture.another_manager().clone());
        let first = replica(&one, "one", &projection);
        let (name, fence) = within(BELOW_DEFAULT_WAIT, "a leader", led.recv()).await.unwrap();
        assert_eq!(name, "one");
        let second = replica(&two, "two", &projection);
        // The grace is for bodies that end, and this one never does.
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
async fn after_a_loss_the_work_is_dropped_and_begins_anew() {
    each_backend(async |fixture| {
        let (projection, mut led) = Projection::new();
        let leading = replica(fixture.manager(), "one", &projection);
        let (_, fence) = within(BELOW_DEFAULT_WAIT, "a leader", led.recv()).await.unwrap();
        assert!(fixture.another_manager().force_release("projector").await.unwrap());
        // The same replica: nobody else wants to lead.
        let (_, next) = within(TIMEOUT * 3, "a new leader", led.recv()).await.unwrap();
        assert!(next > fence);
        leading.abort();
    })
    .await;
}

#[tokio::test]
async fn work_that_ends_gives_its_output_and_the_lock_back() {
    each_backend(async |fixture| {
        let locks = fixture.manager();
        let output = locks.lock("job").lead(|lease| async move { lease.is_held() }).await;
        assert!(output.unwrap());
        assert!(fixture.another_manager().inspect("job").await.unwrap().is_none());
    })
    .await;
}

#[tokio::test]
async fn what_no_wait_can_mend_ends_it_at_once() {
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
