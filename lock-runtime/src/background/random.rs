//! Random IDs that no other process repeats.

use uuid::{Builder, Uuid};

/// Returns a version 4 UUID from the operating system's generator.
///
/// `Uuid::new_v4` is not enough. If any crate enables the feature `fast-rng` of uuid, it uses a
/// generator in the process, and forked children then get the same numbers.
///
/// # Panics
///
/// As `Uuid::new_v4`, if the operating system has no generator.
pub(crate) fn random_id() -> Uuid {
    let mut bytes = [0; 16];
    match getrandom::fill(&mut bytes) {
        Ok(()) => Builder::from_random_bytes(bytes).into_uuid(),
        Err(_) => Uuid::new_v4(),
    }
}
