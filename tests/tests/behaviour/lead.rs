//! Leader election with `lead`.

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use lock_runtime::{Fence, Lease, LockError, LockManager};
use lock_tests::{Fixture, each_backend, spawn, within};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use crate::support::{SOON, ms};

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
    each_backend(async |fixture: Fixture| {
        let (projection, mut led) = Projection::new();
        let (one, two) = (fixture.manager().clone(), fixture.another_manager().clone());
        let first = replica(&one, "one", &projection);
        let (name, fence) = within(SOON, "a leader", led.recv()).await.unwrap();
        assert_eq!(name, "one");
        let second = replica(&two, "two", &projection);
        // The grace is for bodies that end, and this one never does.
        within(SOON, "the shutdown", one.shutdown(SOON * 100)).await;
        let ended = within(SOON, "the end of the first", first).await.unwrap();
        assert!(matches!(ended, Err(LockError::ShutDown { .. })), "{ended:?}");
        let (name, next) = within(SOON, "the next leader", led.recv()).await.unwrap();
        assert_eq!(name, "two");
        assert!(next > fence);
        second.abort();
    })
    .await;
}

#[tokio::test]
async fn after_a_loss_the_work_is_dropped_and_begins_anew() {
    each_backend(async |fixture: Fixture| {
        let (projection, mut led) = Projection::new();
        let leading = replica(fixture.manager(), "one", &projection);
        let (_, fence) = within(SOON, "a leader", led.recv()).await.unwrap();
        assert!(fixture.another_manager().force_release("projector").await.unwrap());
        // The same replica: nobody else wants to lead.
        let (_, next) = within(SOON * 10, "a new leader", led.recv()).await.unwrap();
        assert!(next > fence);
        leading.abort();
    })
    .await;
}

#[tokio::test]
async fn work_that_ends_gives_its_output_and_the_lock_back() {
    each_backend(async |fixture: Fixture| {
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
