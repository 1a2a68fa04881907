//! The OpenTelemetry code of `guide::jobs`. A `tidy` test checks that the guide matches it.

use std::collections::HashMap;

use lock_runtime::{LockError, LockManager, jobs::TracePropagation};
use opentelemetry::propagation::TextMapPropagator;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use tracing_opentelemetry::OpenTelemetrySpanExt;

struct OpenTelemetry;

impl TracePropagation for OpenTelemetry {
    fn inject(&self, carrier: &mut HashMap<String, String>) {
        TraceContextPropagator::new().inject(carrier);
    }

    fn extract(&self, carrier: &HashMap<String, String>, span: &tracing::Span) {
        // This fails if the worker does not export the span. The job runs anyway.
        let _ = span.set_parent(TraceContextPropagator::new().extract(carrier));
    }
}

pub async fn connect(url: &str) -> Result<LockManager, LockError> {
    let builder = LockManager::builder().url(url);
    builder.trace_propagation(OpenTelemetry).connect().await
}
