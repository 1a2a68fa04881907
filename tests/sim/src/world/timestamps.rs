//! Keeps the real clock out of a run.
//!
//! The value of a claim contains the time of its request, from the clock of the machine on which
//! the simulation runs. Scripts compare these times to find the oldest holder, so the result would
//! differ between two runs of a seed. A server therefore sees substitutes, which order the claims
//! by their arrival. Clients get their own values back.

use std::collections::BTreeMap;

use crate::server::layout::{identity, time_field};

/// The length of a time in milliseconds since 1970. A substitute has the same, so the lengths in a
/// reply stay right.
const DIGITS: usize = 13;

/// The substitutes of one server.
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
