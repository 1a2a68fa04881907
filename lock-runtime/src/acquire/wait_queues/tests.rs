//! Tests who sends the waiters' requests, who gets the lock, and which leases are handed off, on a
//! paused clock.

use std::sync::Mutex;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use super::*;
use crate::backend::{Acquired, Fences, Released};
use crate::holder::StoredLock;
use crate::key::Key;
use crate::lease::handle::LeaseHandle;
use crate::manager::mock_backend::{AT_ONCE, MockBackend, ms};
use crate::manager::{LockManager, ManagerInner};
use crate::options::{CallOptions, DEFAULT_TTL, ResolvedOptions};

const LONG: Duration = Duration::from_secs(100);
const BUSY: Acquired = Acquired::Busy(None);

fn granted(fence: u64) -> Acquired {
    Acquired::granted(Fences::one(Fence::from(fence)))
}

/// Options with a long wait. Polls are so rare that only a notification or a hand-off can wake the
/// call.
fn options() -> CallOptions {
    CallOptions::retry().wait(LONG).backoff(LONG, LONG)
}

async fn acquire(manager: &Arc<ManagerInner>, options: &CallOptions) -> Result<LeaseHandle, LockError> {
    let key = Key::from("k");
    let options = ResolvedOptions::new(options, DEFAULT_TTL, None, &key).unwrap();
    manager.acquirer(&key).unwrap().acquire(&key.into(), &options).await
}

/// The callers that got the lock, in order, with their fencing tokens.
type Log = Arc<Mutex<Vec<(usize, u64)>>>;

/// Callers that wait for a lock which another one holds. Each keeps it for `held_for`.
async fn callers(
    manager: &Arc<ManagerInner>,
    options: &[CallOptions],
    held_for: Duration,
) -> (LeaseHandle, Log, Vec<JoinHandle<()>>) {
    let holder = acquire(manager, &CallOptions::fail()).await.unwrap();
    let (log, mut callers) = (Log::default(), Vec::new());
    for (number, options) in options.iter().enumerate() {
        let (manager, log, options) = (Arc::clone(manager), Arc::clone(&log), *options);
        callers.push(tokio::spawn(async move {
            let mut handle = acquire(&manager, &options).await.unwrap();
            log.lock().unwrap().push((number, handle.inner().fence.get()));
            sleep(held_for).await;
            if let Some(pending) = handle.release() {
                pending.wait().await;
            }
        }));
        // The caller is in the queue before the next one comes.
        sleep(ms(1)).await;
    }
    (holder, log, callers)
}

/// Lets callers with these options get the lock in turn. Returns the differences between
/// consecutive fencing tokens: 1 means a hand-off.
async fn fence_steps(manager: &LockManager, options: &[CallOptions], held_for: Duration) -> Vec<u64> {
    let (holder, log, callers) = callers(&manager.0, options, held_for).await;
    drop(holder);
    for caller in callers {
        caller.await.unwrap();
    }
    let log = log.lock().unwrap();
    assert!(log.iter().map(|(number, _)| *number).eq(0..options.len()), "{log:?}");
    log.windows(2).map(|pair| pair[1].1 - pair[0].1).collect()
}

#[tokio::test(start_paused = true)]
async fn a_lease_is_handed_to_the_waiters_in_their_order() {
    let steps = fence_steps(&LockManager::in_memory(), &[options(); 5], ms(5)).await;
    assert_eq!(steps, [1, 1, 1, 1]);
}

#[tokio::test(start_paused = true)]
async fn a_lease_is_handed_off_for_100_ms_after_its_grant() {
    let steps = fence_steps(&LockManager::in_memory(), &[options(); 4], ms(60)).await;
    assert!(steps[0] == 1 && steps[1] > 1 && steps[2] == 1, "{steps:?}");
}

#[tokio::test(start_paused = true)]
async fn a_lease_is_handed_to_those_only_who_waited_at_its_grant() {
    let locks = LockManager::in_memory();
    let (holder, log, mut waiting) = callers(&locks.0, &[options(); 2], ms(10)).await;
    drop(holder);
    sleep(ms(5)).await;
    assert_eq!(log.lock().unwrap().len(), 1);
    let late = Arc::clone(&locks.0);
    waiting.push(tokio::spawn(async move {
        let fence = acquire(&late, &options()).await.unwrap().inner().fence.get();
        let log = log.lock().unwrap();
        assert!(log.len() == 2 && fence > log[1].1 + 1, "{fence} after {log:?}");
    }));
    for caller in waiting {
        caller.await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn without_hand_off_each_lease_needs_its_own_request() {
    let locks = LockManager::builder()
        .url("memory://")
        .hand_off(false)
        .connect()
        .await
        .unwrap();
    let steps = fence_steps(&locks, &[options(); 3], ms(5)).await;
    assert!(steps.iter().all(|step| *step > 1), "{steps:?}");
}

#[tokio::test(start_paused = true)]
async fn a_waiter_that_cannot_use_the_rest_of_a_lease_gets_one_of_its_own() {
    let least = options().hold_at_least(ms(50));
    for [first, second] in [
        [options(), options().never_renew()],
        [options(), options().ttl(Duration::from_secs(7))],
        [least, options()],
        [options(), least],
    ] {
        let steps = fence_steps(&LockManager::in_memory(), &[first, second], ms(5)).await;
        assert!(steps[0] > 1, "{steps:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_lost_lease_is_not_handed_off() {
    let locks = LockManager::in_memory();
    let (holder, log, waiting) = callers(&locks.0, &[options(); 2], ms(50)).await;
    drop(holder);
    sleep(ms(10)).await;
    assert!(
        locks
            .0
            .context
            .capabilities
            .admin(None)
            .unwrap()
            .force_release("k", "an operator", None, LONG)
            .await
            .unwrap()
    );
    for caller in waiting {
        caller.await.unwrap();
    }
    let log = log.lock().unwrap();
    assert!(log[1].1 > log[0].1 + 1, "{log:?}");
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_caller_leaves_the_queue_and_the_next_one_gets_the_lease() {
    let locks = LockManager::in_memory();
    let (holder, log, waiting) = callers(&locks.0, &[options(); 3], ms(5)).await;
    waiting[1].abort();
    drop(holder);
    for (number, caller) in waiting.into_iter().enumerate() {
        assert_eq!(caller.await.is_err(), number == 1);
    }
    assert!(log.lock().unwrap().iter().map(|(number, _)| *number).eq([0, 2]));
    sleep(ms(1)).await;
    let waiters = locks.0.acquirer(&Key::from("k")).unwrap().into_owned().waiters;
    assert!(waiters.is_empty());
    assert!(locks.inspect("k").await.unwrap().is_none());
}

#[tokio::test(start_paused = true)]
async fn a_shutdown_refuses_all_waiters() {
    let locks = LockManager::in_memory();
    let (holder, log, waiting) = callers(&locks.0, &[options(); 3], ms(5)).await;
    waiting.iter().for_each(JoinHandle::abort);
    let last = {
        let manager = Arc::clone(&locks.0);
        tokio::spawn(async move { acquire(&manager, &options()).await.map(drop) })
    };
    sleep(ms(1)).await;
    let closing = tokio::spawn(async move { locks.shutdown(LONG).await });
    assert!(matches!(last.await.unwrap(), Err(LockError::ShutDown { key: Some(_) })));
    drop(holder);
    closing.await.unwrap();
    assert!(log.lock().unwrap().is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_wait_ends_with_a_conflict_only_after_a_last_reply() {
    // The backend replies "busy" twice, and not to the last request.
    let no_last_reply = MockBackend::default().acquires((0..2).map(|_| (AT_ONCE, Ok(BUSY))));
    let (_, manager) = no_last_reply.manager();
    let began = Instant::now();
    let error = acquire(&manager, &options().wait(ms(2_000)))
        .await
        .map(drop)
        .unwrap_err();
    assert!(error.is_unavailable(), "{error:?}");
    assert_eq!(began.elapsed(), ms(2_700));
}

#[tokio::test(start_paused = true)]
async fn nobody_else_asks_for_100_ms_while_the_first_caller_does() {
    let slow = MockBackend::default().acquires([(ms(800), Ok(granted(7)))]);
    let (backend, manager) = slow.manager();
    let callers: Vec<_> = (0..2)
        .map(|_| {
            let manager = Arc::clone(&manager);
            tokio::spawn(async move { acquire(&manager, &options()).await.map(drop) })
        })
        .collect();
    sleep(ms(90)).await;
    assert_eq!(backend.requests().len(), 1, "{:?}", backend.requests());
    // The first caller takes too long.
    sleep(ms(20)).await;
    assert_eq!(backend.requests().len(), 2, "{:?}", backend.requests());
    callers.iter().for_each(JoinHandle::abort);
}

/// Its own reply comes after the grant to the acquire task, or never.
#[tokio::test(start_paused = true)]
async fn a_first_caller_with_a_slow_reply_keeps_its_position() {
    for delay in [ms(150), LONG] {
        let replies = [(delay, Ok(BUSY)), (ms(10), Ok(granted(70))), (ms(10), Ok(granted(80)))];
        let (_, manager) = MockBackend::default()
            .acquires(replies)
            .releases([(AT_ONCE, Ok(Released::Done))])
            .manager();
        let fence = async || acquire(&manager, &options()).await.unwrap().inner().fence.get();
        let fences = timeout(ms(140), join_all([fence(), fence()])).await.unwrap();
        assert_eq!(fences, [70, 80]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_first_caller_that_is_polled_late_keeps_its_position() {
    let replies = [(ms(5), Ok(BUSY)), (ms(10), Ok(granted(70))), (ms(10), Ok(granted(80)))];
    let (_, manager) = MockBackend::default()
        .acquires(replies)
        .releases([(AT_ONCE, Ok(Released::Done))])
        .manager();
    let fence = async |wait| {
        let lease = acquire(&manager, &options().wait(wait)).await.unwrap();
        lease.inner().fence.get()
    };
    // The first caller is granted the lock within its wait, but is polled only after that.
    let mut first = Box::pin(fence(ms(150)));
    assert!(futures_util::poll!(first.as_mut()).is_pending());
    let (second, ()) = tokio::join!(fence(LONG), sleep(ms(200)));
    assert_eq!((first.await, second), (70, 80));
    sleep(ms(1)).await;
    assert!(manager.acquirer(&Key::from("k")).unwrap().waiters.is_empty());
}

/// Panics when it is told of a lock that was waited for.
struct Panics;

impl tracing::Subscriber for Panics {
    fn enabled(&self, _: &tracing::Metadata<'_>) -> bool {
        true
    }
    fn new_span(&self, span: &tracing::span::Attributes<'_>) -> tracing::span::Id {
        assert!(span.metadata().name() != "distributed_lock", "the test wants it");
        tracing::span::Id::from_u64(1)
    }
    fn record(&self, _: &tracing::span::Id, _: &tracing::span::Record<'_>) {}
    fn record_follows_from(&self, _: &tracing::span::Id, _: &tracing::span::Id) {}
    fn event(&self, _: &tracing::Event<'_>) {}
    fn enter(&self, _: &tracing::span::Id) {}
    fn exit(&self, _: &tracing::span::Id) {}
}

#[tokio::test(start_paused = true)]
async fn a_waiter_gets_its_lease_although_a_subscriber_panics() {
    let (_, manager) = MockBackend::default()
        .acquires([(AT_ONCE, Ok(BUSY)), (ms(10), Ok(granted(70)))])
        .manager();
    let _listening = tracing::subscriber::set_default(Panics);
    let handle = acquire(&manager, &options()).await.unwrap();
    assert_eq!(handle.inner().fence.get(), 70);
    assert!(manager.acquirer(&Key::from("k")).unwrap().active_leases.all().len() == 1);
}

#[tokio::test(start_paused = true)]
async fn a_burst_that_is_too_large_for_its_permits_gets_conflicts_although_every_request_is_granted() {
    const CROWD: usize = 100;
    let first_tries = (0..CROWD).map(|_| (ms(1), Ok(BUSY)));
    let with_room = || Acquired::Granted {
        fences: Fences::one(Fence::from(1)),
        free_permits: 1,
    };
    let grants = (0..CROWD).map(|_| (ms(40), Ok(with_room())));
    let (_, manager) = MockBackend::default().acquires(first_tries.chain(grants)).manager();
    let options = options().permits(2).wait(ms(300));
    let results = join_all((0..CROWD).map(|_| acquire(&manager, &options))).await;
    let errors: Vec<_> = results.into_iter().filter_map(Result::err).collect();
    assert!(
        errors.len() > CROWD / 2 && errors.iter().all(LockError::is_conflict),
        "{errors:?}"
    );
}

/// Each call wants its own key and a common key, which is held. One call starts 100 ms before the
/// others and waits longer.
fn crowd_at_a_common_key(count: u64, options: CallOptions) -> (Arc<MockBackend>, impl Future<Output = Vec<LockError>>) {
    let holder = StoredLock {
        value: "other".to_owned(),
        remaining: Some(LONG),
        key_index: 0,
        tie: None,
    };
    let replies = (0..count * 3).map(|_| (ms(40), Ok(Acquired::Busy(Some(holder.clone())))));
    let (backend, manager) = MockBackend::default().acquires(replies).manager();
    let transfer = move |account: u64| {
        let manager = Arc::clone(&manager);
        async move {
            sleep(if account == 0 { AT_ONCE } else { ms(100) }).await;
            // This backend acquires the keys one at a time, in name order.
            let keys = vec![Key::from("bank"), Key::from(format!("customer:{account}"))];
            let options = if account == 0 { options.wait(LONG) } else { options };
            let options = ResolvedOptions::new(&options, DEFAULT_TTL, None, &keys[0]).unwrap();
            let acquirer = manager.acquirer(&keys[0]).unwrap();
            acquirer.acquire(&keys.into(), &options).await.err().unwrap()
        }
    };
    (backend, join_all((0..count).map(transfer)))
}

#[tokio::test(start_paused = true)]
async fn a_burst_at_a_common_key_sends_few_requests_and_has_a_bounded_number_of_tasks() {
    let (backend, calls) = crowd_at_a_common_key(2_000, options());
    let mut calls = Box::pin(calls);
    assert!(timeout(ms(500), &mut calls).await.is_err());
    assert!(backend.requests().len() < 10, "{}", backend.requests().len());
    let tasks = tokio::runtime::Handle::current().metrics().num_alive_tasks();
    assert!(tasks < 1_100, "{tasks}");
}

#[tokio::test(start_paused = true)]
async fn a_wait_without_a_task_does_not_use_up_the_time_for_the_backend() {
    // By default a call waits longer for a holder than for the backend.
    let (_, calls) = crowd_at_a_common_key(1_100, CallOptions::retry().backoff(LONG, LONG));
    let errors = calls.await;
    assert_eq!(
        errors
            .iter()
            .find(|error| !error.is_conflict())
            .map(ToString::to_string),
        None
    );
}
