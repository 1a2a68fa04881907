//! The metrics of the locks, for Prometheus. `examples/monitoring` has alert rules and a dashboard
//! for them.

use std::error::Error;

use axum::Router;
use axum::routing::get;
use metrics_exporter_prometheus::PrometheusBuilder;
use orders_service::Shop;

/// Histogram buckets for wait and hold times, in seconds. The alert rules need a 1 s bucket.
const BUCKETS: [f64; 10] = [0.001, 0.005, 0.02, 0.1, 0.5, 1.0, 5.0, 30.0, 300.0, 3_600.0];

/// Installs the global metrics recorder and returns the `/metrics` route.
///
/// # Errors
/// Returns an error if a recorder is already installed.
pub(crate) fn route() -> Result<Router<Shop>, Box<dyn Error>> {
    let recorder = PrometheusBuilder::new()
        .with_recommended_naming(true)
        .set_buckets(&BUCKETS)?
        .install_recorder()?;
    let metrics = async move || {
        recorder.run_upkeep();
        recorder.render()
    };
    Ok(Router::new().route("/metrics", get(metrics)))
}
