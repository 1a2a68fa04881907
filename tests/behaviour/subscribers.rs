//! A tracing subscriber that panics or blocks does not let a body run without its lease. One that
//! panics does not stop renewals either.

use std::future::pending;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use lock_runtime::{LockError, LockManager, LostReason};
use lock_tests::common::{BELOW_DEFAULT_WAIT, Count, Gate, ms, soon};
use lock_tests::{Fixture, TIMEOUT, each_backend, eventually};
use tracing::dispatcher::Dispatch;
use tracing::span::{Attributes, Id, Record};
use tracing::subscriber::{DefaultGuard, set_default};
use tracing::{Event, Level, Metadata, Subscriber};

/// Calls a function for each warning of the library, on the thread that logs it.
struct OnWarning<F>(F);

impl<F: Fn(&Event<'_>) + Send + Sync + 'static> Subscriber for OnWarning<F> {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.target().starts_with("lock_runtime")
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn event(&self, event: &Event<'_>) {
        if *event.metadata().level() == Level::WARN {
            self.0(event);
        }
    }

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}

/// Installs a subscriber on this thread that calls `act` for each warning.
fn on_warning(act: impl Fn(&Event<'_>) + Send + Sync + 'static) -> DefaultGuard {
    // Keep a second subscriber alive. With only one, tracing could cache an event as disabled if a
    // thread without a subscriber reaches it first.
    static ANOTHER: OnceLock<Dispatch> = OnceLock::new();
    ANOTHER.get_or_init(|| Dispatch::new(OnWarning(|_: &Event<'_>| {})));
    set_default(OnWarning(act))
}

/// Installs a subscriber on this thread that panics at each warning, and counts the panics.
fn panics_at_warnings() -> (DefaultGuard, Count) {
    let panics = Count::default();
    let count = panics.clone();
    let here = on_warning(move |_| {
        count.add();
        // Bypass the panic hook, because printing a backtrace would block the background thread until
        // its requests time out.
        std::panic::resume_unwind(Box::new("this subscriber panics on purpose"));
    });
    (here, panics)
}

/// Ends the blocking of [`blocks_at_lost_lease`] when it is dropped.
struct Unblock(Arc<AtomicBool>);

impl Drop for Unblock {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}

/// Installs a subscriber on this thread that blocks at the warning about a lost lease, and counts how
/// often it was unblocked within [`TIMEOUT`].
///
/// Other warnings pass, because one may come before the loss is known: on PostgreSQL, a renewal fails
/// if it meets the row lock of `force_release`.
fn blocks_at_lost_lease() -> (DefaultGuard, Unblock, Count) {
    let (is_unblocked, in_time) = (Arc::new(AtomicBool::new(false)), Count::default());
    let (unblock, count) = (Unblock(Arc::clone(&is_unblocked)), in_time.clone());
    let here = on_warning(move |event| {
        if event.metadata().fields().field("cause").is_none() {
            return;
        }
        let begun = Instant::now();
        while !is_unblocked.load(Ordering::SeqCst) && begun.elapsed() < TIMEOUT {
            std::thread::sleep(ms(5));
        }
        if is_unblocked.load(Ordering::SeqCst) {
            count.add();
        }
    });
    (here, unblock, in_time)
}

/// Runs an endless body, force-releases its lock, and returns the error of the call.
async fn run_until_force_released(fixture: &Fixture, body: impl Future<Output = ()>) -> LockError {
    let gate = Gate::default();
    let body = async {
        gate.signal();
        body.await;
    };
    let lock = fixture.manager().lock("job").ttl(ms(60_000)).renew_every(ms(100));
    let take_away = async {
        gate.entered().await;
        assert!(fixture.another_manager().force_release("job").await.unwrap());
    };
    let (ended, ()) = tokio::join!(soon("the body is stopped", lock.run(body)), take_away);
    ended.unwrap_err()
}

#[tokio::test]
async fn body_is_cancelled_despite_panicking_subscriber() {
    each_backend(async |fixture| {
        let (_here, panics) = panics_at_warnings();
        let error = run_until_force_released(&fixture, pending()).await;
        assert!(error.is_lost(), "{error:?}");
        eventually("the subscriber got a warning", BELOW_DEFAULT_WAIT, async || {
            panics.get() > 0
        })
        .await;
    })
    .await;
}

#[tokio::test]
async fn expiry_and_renewal_work_despite_panicking_subscriber() {
    async fn renewed(locks: &LockManager, what: &str, guard: &lock_runtime::LockGuard) {
        let mut last = guard.lease().remaining();
        eventually(what, BELOW_DEFAULT_WAIT, async || {
            let before = std::mem::replace(&mut last, guard.lease().remaining());
            last > before
        })
        .await;
        assert!(locks.inspect("other job").await.unwrap().is_some());
    }
    each_backend(async |fixture| {
        let other = fixture.manager().lock("other job").ttl(ms(60_000)).renew_every(ms(100));
        let other = other.acquire().await.unwrap();
        let (_here, panics) = panics_at_warnings();
        let lock = fixture.manager().lock("job").ttl(ms(2000)).never_renew();
        let ended = soon("the body is stopped", lock.run(pending::<()>())).await;
        assert!(ended.unwrap_err().is_lost());
        eventually("the subscriber got a warning", BELOW_DEFAULT_WAIT, async || {
            panics.get() > 0
        })
        .await;
        // The first renewal may have been in flight before the panic; the second one was not.
        renewed(fixture.manager(), "a renewal after the panic", &other).await;
        renewed(fixture.manager(), "another renewal after the panic", &other).await;
    })
    .await;
}

#[tokio::test]
async fn body_is_cancelled_despite_blocking_subscriber() {
    each_backend(async |fixture| {
        let (_here, unblock, in_time) = blocks_at_lost_lease();
        let body = async move {
            let _unblock = unblock;
            pending().await
        };
        let error = run_until_force_released(&fixture, body).await;
        assert!(error.is_lost(), "{error:?}");
        eventually("the subscriber saw the body dropped", BELOW_DEFAULT_WAIT, async || {
            in_time.get() > 0
        })
        .await;
    })
    .await;
}

#[tokio::test]
async fn body_is_not_polled_after_expiry_while_subscriber_blocks_renewals() {
    each_backend(async |fixture| {
        let (_here, unblock, in_time) = blocks_at_lost_lease();
        let other = fixture.manager().lock("other job").ttl(ms(60_000)).renew_every(ms(100));
        let _other = other.acquire().await.unwrap();
        let body = async {
            let _unblock = unblock;
            // The warning about this loss blocks the thread that renews both leases.
            assert!(fixture.another_manager().force_release("other job").await.unwrap());
            // The blocked thread cannot wake the body, so it wakes itself.
            loop {
                tokio::time::sleep(ms(5)).await;
            }
        };
        let lock = fixture.manager().lock("job").ttl(ms(2000));
        let error = soon("the body is stopped", lock.run(body)).await.unwrap_err();
        assert!(
            matches!(
                error,
                LockError::Lost {
                    reason: LostReason::Expired,
                    ..
                }
            ),
            "{error:?}"
        );
        eventually("the subscriber saw the body dropped", BELOW_DEFAULT_WAIT, async || {
            in_time.get() > 0
        })
        .await;
    })
    .await;
}
