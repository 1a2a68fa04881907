//! A single-threaded runtime with a paused clock, so that timeouts take no time.

use std::time::Duration;

/// Runs `future`, and then drops the background tasks.
pub(crate) fn run<F: Future>(future: F) -> F::Output {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .expect("a runtime without I/O");
    runtime.block_on(future)
}

/// The library promises that every operation on a server ends within this time.
pub(crate) async fn within_5_s<F: Future>(future: F) -> F::Output {
    let promised = Duration::from_secs(5);
    tokio::time::timeout(promised, future)
        .await
        .expect("a reply within 5 s")
}
