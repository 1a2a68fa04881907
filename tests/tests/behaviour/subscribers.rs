//! A misbehaving tracing subscriber does not prevent bodies from being stopped or leases from being
//! renewed.

use std::future::pending;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use lock_runtime::{LockError, LockManager};
use lock_tests::common::{BELOW_DEFAULT_WAIT, Count, Gate, ms, soon};
use lock_tests::{Fixture, TIMEOUT, each_backend, eventually};
use tracing::dispatcher::Dispatch;
use tracing::span::{Attributes, Id, Record};
use tracing::subscriber::{DefaultGuard, set_default};
use tracing::{Event, Level, Metadata, Subscriber};

/// Calls a function for each warning of the library, on the thread that logs it.
struct OnWarning<F>(F);

impl<F: Fn() + Send + Sync + 'static> Subscriber for OnWarning<F> {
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
            self.0();
        }
    }

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}

/// Installs a subscriber on this thread that calls `act` for each warning.
fn on_warning(act: impl Fn() + Send + Sync + 'static) -> DefaultGuard {
    // Keep a second subscriber alive. With only one, tracing could cache an event as disabled if a
    // thread without a subscriber reaches it first.
    static ANOTHER: OnceLock<Dispatch> = OnceLock::new();
    ANOTHER.get_or_init(|| Dispatch::new(OnWarning(|| {})));
    set_default(OnWarning(act))
}

/// Installs a subscriber on this thread that panics at each warning, and counts the panics.
fn panics_at_warnings() -> (DefaultGuard, Count) {
    let panics = Count::default();
    let count = panics.clone();
    let here = on_warning(move || {
        count.add();
        // Bypass the panic hook, because printing a backtrace would block the background thread until
        // its requests time out.
        std::panic::resume_unwind(Box::new("this subscriber panics on purpose"));
    });
    (here, panics)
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
    struct FlagOnDrop(Arc<AtomicBool>);
    impl Drop for FlagOnDrop {
        fn drop(&mut self) {
            self.0.store(true, Ordering::SeqCst);
        }
    }
    each_backend(async |fixture| {
        let (dropped, in_time) = (Arc::new(AtomicBool::new(false)), Count::default());
        let (seen, count) = (Arc::clone(&dropped), in_time.clone());
        let _here = on_warning(move || {
            // Blocks until the body is dropped.
            let begun = Instant::now();
            while !seen.load(Ordering::SeqCst) && begun.elapsed() < TIMEOUT {
                std::thread::sleep(Duration::from_millis(5));
            }
            if seen.load(Ordering::SeqCst) {
                count.add();
            }
        });
        let probe = FlagOnDrop(dropped);
        let body = async move {
            let _probe = probe;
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
