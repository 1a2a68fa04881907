//! Leader election with `campaign` and `lead`.

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::FutureExt;
use lock_runtime::{Fence, Leadership, Lease, LockError, LockManager};
use lock_tests::common::{BELOW_DEFAULT_WAIT, LONG, free_soon, held, ms, soon};
use lock_tests::traces::Traces;
use lock_tests::{TIMEOUT, each_backend, spawn, until_renewed, until_waited_for, within};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::time::{Instant, sleep};
use tracing::Level;

use crate::support::held_blocking;

async fn leader(locks: &LockManager) -> Leadership {
    let leadership = locks.election("controller").renew_every(ms(50)).campaign().unwrap();
    assert!(soon("an election", leadership.changed()).await);
    leadership
}

async fn standby(locks: &LockManager) -> Leadership {
    let leadership = locks.election("controller").campaign().unwrap();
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
        let late = fixture.manager().election("controller").campaign();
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
    let leadership = locks.election("controller").campaign().unwrap();
    lock_tests::eventually_blocking("an election", BELOW_DEFAULT_WAIT, || leadership.is_leader());
    drop(leadership);
    lock_tests::eventually_blocking("the release", BELOW_DEFAULT_WAIT, || {
        !held_blocking(&locks, "controller")
    });
}

#[test]
fn campaign_rejects_invalid_key_and_option() {
    let locks = LockManager::in_memory();
    let too_short = locks.election("controller").ttl(ms(1)).campaign();
    assert!(matches!(too_short, Err(LockError::InvalidOption { .. })));
    assert!(matches!(
        locks.election("").campaign(),
        Err(LockError::InvalidKey { .. })
    ));
}

#[tokio::test]
async fn reentrant_leader_shares_surrounding_lease_and_hold_at_least_outlasts_leader() {
    let locks = LockManager::in_memory();
    let inner = locks.election("job").reentrant().lead(async |_| "led");
    assert_eq!(locks.lock("job").run(inner).await.unwrap().unwrap(), "led");
    locks
        .election("job")
        .hold_at_least(LONG)
        .lead(async |_| {})
        .await
        .unwrap();
    assert!(locks.lock("job").try_acquire().await.unwrap().is_none());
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
        let election = locks.election("projector").renew_every(ms(50));
        election.lead(|lease| Arc::clone(&projection).run(name, lease)).await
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
        let output = locks.election("job").lead(|lease| async move { lease.is_held() }).await;
        assert!(output.unwrap());
        assert!(fixture.another_manager().inspect("job").await.unwrap().is_none());
    })
    .await;
}

#[tokio::test]
async fn lead_fails_at_once_on_permanent_errors() {
    let locks = LockManager::in_memory();
    let invalid = locks.election("").lead(|_| pending::<()>()).await;
    assert!(matches!(invalid, Err(LockError::InvalidKey { .. })), "{invalid:?}");
    let inside = locks
        .lock("job")
        .run(locks.election("job").lead(|_| pending::<()>()))
        .await;
    assert!(matches!(inside, Ok(Err(LockError::Reentered { .. }))), "{inside:?}");
}

#[tokio::test(start_paused = true)]
async fn replica_logs_when_it_starts_and_stops_leading() {
    let (locks, traces) = (LockManager::in_memory(), Traces::of_process());
    let logged = |key: &str| {
        let events = traces.events(|event| event.level == Level::INFO && event.fields.get("key") == key);
        Vec::from_iter(events.iter().map(|event| {
            let message = event.fields.get("message").replace("this replica has ", "");
            format!("{message} {}", event.fields.get("outcome")).trim().to_owned()
        }))
    };
    let (started, released, lost) = ("started leading", "stopped leading released", "stopped leading lost");

    // Neither a plain lock nor a standby is logged.
    let guard = locks.lock("logged campaign").acquire().await.unwrap();
    let leadership = locks.election("logged campaign").campaign().unwrap();
    sleep(LONG).await;
    assert_eq!(logged("logged campaign"), [""; 0]);
    drop(guard);
    assert!(leadership.changed().await);
    assert_eq!(logged("logged campaign"), [started]);
    leadership.resign().await;
    assert_eq!(logged("logged campaign"), [started, released]);

    let leading = spawn(locks.election("logged lead").lead(|_| pending::<()>()));
    sleep(LONG).await;
    locks.force_release("logged lead").await.unwrap();
    sleep(LONG).await;
    assert_eq!(logged("logged lead"), [started, lost, started]);
    locks.shutdown(LONG).await;
    leading.await.unwrap().unwrap_err();
    assert_eq!(logged("logged lead"), [started, lost, started, released]);
}
