//! Keeps the real clock out of a run.
//!
//! A claim's value contains a wall-clock timestamp, which scripts compare to find the oldest
//! holder. To keep runs deterministic, servers see substitutes that follow the order of arrival.
//! Replies get the original timestamps back.

use std::collections::BTreeMap;

use crate::server::layout::{identity, time_field};

/// The number of digits in a Unix timestamp in milliseconds. Substitutes have as many, so that RESP
/// length prefixes stay valid.
const DIGITS: usize = 13;

/// Maps between real and substitute timestamps for one server.
#[derive(Default)]
pub(super) struct Timestamps {
    /// The number of each claim, in the order of arrival.
    claims: BTreeMap<Vec<u8>, usize>,
    /// The real time for each substitute.
    originals: BTreeMap<Vec<u8>, Vec<u8>>,
}

impl Timestamps {
    /// Replaces the time in an argument, if it is the value of a claim.
    pub(super) fn substitute(&mut self, argument: &mut [u8]) {
        let Some(field) = time_field(argument).filter(|field| field.len() == DIGITS) else {
            return;
        };
        let next = self.claims.len();
        let number = *self.claims.entry(identity(argument).to_vec()).or_insert(next);
        let time = &mut argument[field];
        let original = time.to_vec();
        // The last digits stay, so that different values of one claim remain different.
        let prefix = format!("1{number:06}");
        time[..prefix.len()].copy_from_slice(prefix.as_bytes());
        self.originals.insert(time.to_vec(), original);
    }

    /// Puts the real times back into an encoded reply or message.
    pub(super) fn restore(&self, bytes: &mut [u8]) {
        for field in bytes.split_mut(|byte| *byte == b'\t').skip(1) {
            if let Some(time) = field.get_mut(..DIGITS)
                && let Some(original) = self.originals.get(time)
            {
                time.copy_from_slice(original);
            }
        }
    }
}
