//! Tracing of a job, from enqueue until it runs or becomes a dead letter.

use std::collections::HashMap;

use lock_runtime::jobs::{JobId, Outcome, TracePropagation};
use lock_runtime::{LockError, LockManager, distributed_lock};
use lock_tests::traces::{Fields, Traced, Traces};
use lock_tests::{TIMEOUT, each_backend, eventually};
use tracing::{Level, Metadata, Span};

use crate::functions::ship_traced;
use crate::support::{Action, Shop, WorkerTask, enqueue_with, fail, until_dead, until_done};

/// The events that contain `text` in any field.
fn events_with(text: &str) -> Vec<Traced> {
    Traces::of_process().events(|event| event.fields.say(text))
}

/// The fields of the `job` span for each run of the body with this name.
fn runs(name: &str) -> Vec<Fields> {
    let of_body = |event: &Traced| event.fields.get("message") == "the body runs" && event.fields.get("name") == name;
    let events = Traces::of_process().events(of_body);
    let run = |event: Traced| event.spans.into_iter().find(|(span, _)| *span == "job");
    events.into_iter().filter_map(run).map(|(_, fields)| fields).collect()
}

/// Enqueues a job with the key `traced:<name>`, and leaves its lock free.
async fn enqueue_traced(locks: &LockManager, shop: &Shop, name: &str, action: Action) -> JobId {
    let call = ship_traced(shop, name.to_owned(), action);
    enqueue_with(locks, &format!("traced:{name}"), call).await
}

#[tokio::test]
async fn successful_job_has_enqueue_event_and_span_without_warnings() {
    Traces::of_process();
    each_backend(async |fixture| {
        let (locks, name) = (fixture.manager(), format!("run-{}", fixture.name()));
        let shop = Shop::new(locks);
        let job_id = enqueue_traced(locks, &shop, &name, Action::Succeed).await;
        let worker = shop.work(locks);
        until_done(locks, job_id).await;
        let runs = runs(&name);
        assert_eq!(runs.len(), 1, "{runs:?}");
        assert_eq!(runs[0].get("key"), format!("traced:{name}"));
        assert_eq!(runs[0].get("job_id"), job_id.to_string());
        assert_eq!(runs[0].get("function"), "jobs::functions::ship_traced");
        assert_eq!(runs[0].get("attempt"), "1");
        worker.stop().await;
        let spans = Traces::of_process().spans(|span| span.fields.say(&format!("traced:{name}")));
        assert!(!spans.is_empty() && !spans.iter().any(Traced::is_warning), "{spans:?}");

        let mut events = events_with(&job_id.to_string());
        let enqueued = events.iter().find(|event| event.fields.say("job enqueued")).unwrap();
        assert_eq!(enqueued.fields.get("key"), format!("traced:{name}"));
        assert_eq!(enqueued.fields.get("job_id"), job_id.to_string());
        events.extend(events_with(&format!("traced:{name}")));
        assert!(!events.iter().any(Traced::is_warning), "{events:?}");
    })
    .await;
}

#[tokio::test]
async fn direct_call_has_no_job_span() {
    Traces::of_process();
    each_backend(async |fixture| {
        let name = format!("direct-{}", fixture.name());
        let shop = Shop::new(fixture.manager());
        ship_traced(&shop, name.clone(), Action::Succeed).await.unwrap();
        assert!(runs(&name).is_empty());
        let events = events_with(&format!("traced:{name}"));
        assert!(events.iter().all(|event| !event.is_warning()), "{events:?}");
    })
    .await;
}

#[tokio::test]
async fn dead_letter_logs_warning_with_function_key_id_and_reason() {
    Traces::of_process();
    each_backend(async |fixture| {
        let (locks, name) = (fixture.manager(), format!("dead-{}", fixture.name()));
        let shop = Shop::new(locks);
        let worker = shop.work(locks);
        let job_id = enqueue_traced(locks, &shop, &name, fail()).await;
        until_dead(locks, job_id).await;
        let warned = async || {
            let mut events = events_with("no stock");
            events.retain(|event| event.is_warning() && event.shown("job_id") == [job_id.to_string()]);
            events.iter().any(|event| {
                event.shown("key") == [format!("traced:{name}")]
                    && event.shown("function") == ["jobs::functions::ship_traced"]
            })
        };
        eventually("a warning about the dead letter", TIMEOUT, warned).await;
        worker.stop().await;
    })
    .await;
}

#[tokio::test]
async fn redacted_key_appears_in_no_span_or_event() {
    Traces::of_process();
    each_backend(async |fixture| {
        let locks = fixture.builder().redact_keys(true).connect().await.unwrap();
        let name = format!("secret-{}", fixture.name());
        let (shop, key) = (Shop::new(&locks), format!("traced:{name}"));
        let worker = shop.work(&locks);
        let good = enqueue_traced(&locks, &shop, &name, Action::Succeed).await;
        until_done(&locks, good).await;
        let bad = enqueue_traced(&locks, &shop, &name, fail()).await;
        until_dead(&locks, bad).await;
        let panics = enqueue_traced(&locks, &shop, &name, Action::Panic("no sense".into())).await;
        until_dead(&locks, panics).await;
        worker.stop().await;
        assert!(
            !runs(&name).is_empty(),
            "nothing was traced, so the test proves nothing"
        );

        let events = events_with(&key);
        assert!(events.is_empty(), "{events:?}");
        let spans = Traces::of_process().spans(|span| span.fields.say(&key));
        assert!(spans.is_empty(), "{spans:?}");
    })
    .await;
}

tokio::task_local! {
    /// Simulates the caller's trace context.
    static REQUEST: String;
}

/// Propagates [`REQUEST`], and logs it in the job's span.
struct Requests;

impl TracePropagation for Requests {
    fn inject(&self, carrier: &mut HashMap<String, String>) {
        if let Ok(request) = REQUEST.try_with(Clone::clone) {
            carrier.insert("request".to_owned(), request);
        }
    }

    fn extract(&self, carrier: &HashMap<String, String>, span: &Span) {
        let request = carrier.get("request").map_or("none", String::as_str);
        span.in_scope(|| tracing::info!(request, "arrived"));
    }
}

#[tokio::test]
async fn trace_context_propagates_from_caller_to_job() {
    Traces::of_process();
    each_backend(async |fixture| {
        let builder = || fixture.builder().trace_propagation(Requests);
        let (caller, locks) = (builder().connect().await.unwrap(), builder().connect().await.unwrap());
        let name = format!("carried-{}", fixture.name());
        let request = format!("request-of-{name}");
        let shop = Shop::new(&caller);
        let job_id = REQUEST
            .scope(request.clone(), enqueue_traced(&caller, &shop, &name, Action::Succeed))
            .await;
        let worker = shop.work(&locks);
        until_done(&locks, job_id).await;
        worker.stop().await;
        let arrived = events_with(&request);
        assert_eq!(arrived.len(), 1, "{arrived:?}");
        let (span, fields) = arrived[0].spans.last().unwrap();
        assert_eq!((*span, fields.get("job_id")), ("job", job_id.to_string().as_str()));
    })
    .await;
}

#[tokio::test]
async fn worker_without_propagation_ignores_trace_context() {
    Traces::of_process();
    each_backend(async |fixture| {
        let caller = fixture.builder().trace_propagation(Requests).connect().await.unwrap();
        let name = format!("not-carried-{}", fixture.name());
        let shop = Shop::new(&caller);
        let job_id = REQUEST
            .scope(
                "ignored".to_owned(),
                enqueue_traced(&caller, &shop, &name, Action::Succeed),
            )
            .await;
        let worker = shop.work(fixture.manager());
        until_done(fixture.manager(), job_id).await;
        worker.stop().await;
    })
    .await;
}

#[derive(Debug, thiserror::Error)]
enum InvoiceError {
    #[error("the invoice was not written")]
    Write(#[source] std::io::Error),
    #[error(transparent)]
    Lock(#[from] LockError),
}

#[distributed_lock(key = "invoice:<number>", on_conflict = "queue", retry_delay = "1ms", attempts = 3, manager = locks)]
async fn invoice(#[state] locks: &LockManager, number: u32) -> Result<Outcome<()>, InvoiceError> {
    Err(InvoiceError::Write(std::io::Error::other("the printer is on fire")))
}

#[tokio::test]
async fn failure_warnings_are_throttled_and_include_error_sources() {
    let (locks, traces) = (LockManager::in_memory(), Traces::of_process());
    for number in 0..50 {
        enqueue_with(&locks, &format!("invoice:{number}"), invoice(&locks, number)).await;
    }
    let worker = WorkerTask::start(locks.worker().state(locks.clone()));
    eventually("all jobs die", TIMEOUT, async || {
        locks.queue().counts().await.unwrap().dead == 50
    })
    .await;
    worker.stop().await;
    let chain = "the invoice was not written: the printer is on fire";
    let warnings = traces.events(|event| event.level == tracing::Level::WARN && event.fields.say(chain));
    assert!((1..=4).contains(&warnings.len()), "{}", warnings.len());
    assert_eq!(warnings[0].shown("function"), ["jobs::tracing::invoice"]);
    assert!(warnings[0].shown("key")[0].starts_with("invoice:"));
}

#[tokio::test(start_paused = true)]
async fn dead_letter_names_its_job_once_with_any_filter() {
    let filters: [fn(&Metadata<'_>) -> bool; _] = [
        |metadata| *metadata.level() == Level::ERROR,
        |metadata| *metadata.level() <= Level::WARN,
        |metadata| *metadata.level() <= Level::INFO,
        |metadata| metadata.name() != "job",
        |metadata| metadata.name() == "job" || *metadata.level() <= Level::WARN,
    ];
    for filter in filters {
        let traces = Traces::with_filter(filter);
        let _subscriber = tracing::subscriber::set_default(traces.clone());
        let locks = LockManager::in_memory();
        let job_id = locks.queue().enqueue(invoice(&locks, 7)).await.unwrap();
        let worker = WorkerTask::start(locks.worker().state(locks.clone()));
        until_dead(&locks, job_id).await;
        worker.stop().await;
        let errors = traces.warnings("became a dead letter");
        assert_eq!(errors[0].shown("job_id"), [job_id.to_string()]);
        assert_eq!(errors[0].shown("key"), ["invoice:7"]);
    }
}
