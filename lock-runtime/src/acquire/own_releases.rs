//! [`OwnReleases`]: tells whether a refusal may come from a lock that this manager is releasing.
//!
//! An acquire can overtake a release. Nobody runs a body under that lock any more, so a call that
//! would give up asks again until the release has arrived.

use crate::backend::Refusal;
use crate::background::clock::BootInstant;
use crate::holder::token_of;
use crate::key::Keys;
use crate::lease::active_leases::ActiveLeases;
use crate::lease::releases_in_flight::ReleaseId;

/// The releases that one call may meet.
#[derive(Default)]
pub(super) struct OwnReleases {
    /// The releases of the call's keys that began before the call, and were still in flight at its
    /// last request. A refusal need not name them: it may name only the oldest of several holders.
    in_flight: Vec<ReleaseId>,
    /// The owner token of the last claim that has refused the call after it was released, and since
    /// when. Such a claim is left by a cancelled or failed request, and the backend retries its
    /// release.
    abandoned: Option<(String, BootInstant)>,
}

impl OwnReleases {
    pub(super) fn of(leases: &ActiveLeases, keys: &Keys) -> Self {
        Self {
            in_flight: leases.releases.of(keys),
            abandoned: None,
        }
    }

    pub(super) fn begin_request(&mut self, leases: &ActiveLeases) {
        self.in_flight.retain(|release| leases.releases.contains(*release));
    }

    /// Returns true if the last abandoned claim appeared after `time`, so its release is not late
    /// yet.
    pub(super) fn is_newer_than(&self, time: BootInstant) -> bool {
        self.abandoned.as_ref().is_some_and(|(_, since)| *since > time)
    }

    pub(super) fn may_explain(&mut self, refusal: &Refusal, leases: &ActiveLeases) -> bool {
        let is_released = |value: &str| leases.context.capabilities.releases.is_released(value.as_bytes());
        let holders = || refusal.holders.iter().map(|holder| holder.value.as_str());
        let abandoned = holders().next().filter(|_| holders().all(is_released)).map(token_of);
        if let Some(token) = abandoned
            && self.abandoned.as_ref().is_none_or(|(last, _)| last != token)
        {
            self.abandoned = Some((token.to_owned(), leases.background.clock.now()));
        }
        abandoned.is_some() || !self.in_flight.is_empty()
    }
}
