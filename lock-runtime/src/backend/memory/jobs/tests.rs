//! Runs the job backend conformance tests in memory.

use std::sync::Arc;

use crate::backend::jobs::tests::{StoreFixture, conformance};
use crate::backend::memory::MemoryBackend;

conformance!(fixture);

async fn fixture() -> StoreFixture {
    StoreFixture::new(Arc::new(MemoryBackend::private()), ())
}
