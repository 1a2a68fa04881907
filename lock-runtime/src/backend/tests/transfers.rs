//! What a large transfer means for other requests.

use std::time::Duration;

use super::{Fixture, LONG, TIMEOUT, until};
use crate::backend::StoreResult;
use crate::backend::result_record::NewResult;
use crate::options::LockMode;

/// On a slow link, it would lengthen the timeouts of the next requests by seconds.
pub(super) async fn large_transfer_does_not_count_as_latency(fixture: Fixture) {
    const EARLIER: Duration = Duration::from_secs(20);
    let results = fixture.capabilities.results.as_ref().unwrap();
    let holder = fixture.holder(LockMode::Exclusive).await;
    let result = NewResult {
        record: "x".repeat(100_000),
        ttl: LONG,
    };
    let latency = &fixture.background.latency;
    // A request of the backend itself may come in between.
    until("the latency stays as it was", async || {
        latency.record(EARLIER);
        let request = StoreResult {
            claim: &holder.claim,
            result: &result,
            release: None,
            ttl: LONG,
        };
        results.store(request, TIMEOUT).await.unwrap();
        latency.get() == EARLIER
    })
    .await;
}
