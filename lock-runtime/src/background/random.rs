//! Random IDs that no other process repeats.

use uuid::{Builder, Uuid};

/// Returns a version 4 UUID from the operating system's generator.
///
/// `Uuid::new_v4` is not enough. If any crate enables the feature `fast-rng` of uuid, it uses a
/// generator in the process, and forked children then get the same numbers.
///
/// # Panics
///
/// If the operating system has no generator. Any other could repeat an owner token.
#[expect(clippy::expect_used, reason = "no lock is safe without it")]
pub(crate) fn random_id() -> Uuid {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes).expect("the operating system provides random numbers");
    Builder::from_random_bytes(bytes).into_uuid()
}
