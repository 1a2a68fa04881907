//! With OpenTelemetry, a job continues the trace of the request that has enqueued it.

mod recipe;

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use lock_runtime::{LockError, LockManager, distributed_lock};
use lock_tests::eventually;
use opentelemetry::trace::TracerProvider;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::trace::{SdkTracerProvider, SpanData, SpanExporter};
use tracing::{Dispatch, Instrument, info_span};
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::layer::{Identity, Layer, SubscriberExt};
use tracing_subscriber::registry;

/// Fails in its first attempt.
#[distributed_lock(key = "mail", on_conflict = "queue", retry_delay = "10ms", error = io::Error::other)]
async fn send_mail(#[state] has_failed: &AtomicBool) -> io::Result<()> {
    tokio::task::yield_now().instrument(info_span!("smtp")).await;
    match has_failed.swap(true, Ordering::Relaxed) {
        true => Ok(()),
        false => Err(io::Error::other("the mail server is down")),
    }
}

async fn enqueue(locks: &LockManager) -> Result<(), LockError> {
    locks.queue().enqueue(send_mail(&AtomicBool::new(false))).await?;
    Ok(())
}

#[distributed_lock(key = "order")]
async fn enqueue_under_lock(locks: &LockManager) -> Result<(), LockError> {
    enqueue(locks).await
}

#[tokio::test]
async fn enqueued_job_continues_trace() {
    assert_trace_continues(enqueue).await;
}

#[tokio::test]
async fn job_from_locked_body_continues_trace() {
    assert_trace_continues(enqueue_under_lock).await;
}

#[tokio::test]
async fn call_that_finds_its_lock_held_continues_trace() {
    assert_trace_continues(async |locks| {
        let guard = locks.lock("mail").acquire().await?;
        send_mail(&AtomicBool::new(false)).await.unwrap();
        guard.release().await
    })
    .await;
}

async fn assert_trace_continues(request: impl AsyncFn(&LockManager) -> Result<(), LockError>) {
    for scope in [FilterScope::Subscriber, FilterScope::Layer] {
        let spans = Exported::default();
        let _subscriber = tracing::dispatcher::set_default(&spans.subscriber(scope));
        let locks = recipe::connect("memory://").await.unwrap();
        let _default = locks.set_default();
        request(&locks).instrument(info_span!("request")).await.unwrap();
        let exported = eventually("the spans are exported", Duration::from_secs(20), async || {
            ["request", "job", "smtp"].map(|name| spans.named(name).len()) == [1, 2, 2]
        });
        let worker = locks.worker().state(AtomicBool::new(false));
        worker.run_until(exported).await.unwrap();

        let (trace, attempts) = (spans.named("request")[0].span_context.trace_id(), spans.named("job"));
        for span in attempts.iter().chain(&spans.named("smtp")) {
            assert_eq!(span.span_context.trace_id(), trace, "{scope:?}: {}", span.name);
        }
        let mut events = attempts.iter().flat_map(|span| span.events.iter());
        assert!(
            events.any(|event| event.name.starts_with("job failed")),
            "{scope:?}: {attempts:?}"
        );
    }
}

#[derive(Debug, Clone, Copy)]
enum FilterScope {
    Subscriber,
    /// Another layer sees more, so the current span can be one that OpenTelemetry does not know.
    Layer,
}

/// The spans that have ended. The SDK's own exporter for tests would also build its metrics and logs.
#[derive(Debug, Clone, Default)]
struct Exported(Arc<Mutex<Vec<SpanData>>>);

impl Exported {
    fn subscriber(&self, scope: FilterScope) -> Dispatch {
        let provider = SdkTracerProvider::builder().with_simple_exporter(self.clone()).build();
        let layer = tracing_opentelemetry::layer().with_tracer(provider.tracer("shop"));
        let filter: Targets = "info,lock_runtime=warn,lock_runtime::jobs=info".parse().unwrap();
        match scope {
            FilterScope::Subscriber => registry().with(layer).with(filter).into(),
            FilterScope::Layer => {
                let log = Identity::new().with_filter(LevelFilter::INFO);
                registry().with(layer.with_filter(filter)).with(log).into()
            }
        }
    }

    fn named(&self, name: &str) -> Vec<SpanData> {
        let spans = self.0.lock().unwrap();
        spans.iter().filter(|span| span.name == name).cloned().collect()
    }
}

impl SpanExporter for Exported {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        self.0.lock().unwrap().extend(batch);
        Ok(())
    }
}
