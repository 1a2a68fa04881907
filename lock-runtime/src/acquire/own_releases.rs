//! [`OwnReleases`]: tells whether a refusal may come from a lock that this manager is releasing.
//!
//! An acquire can overtake a release. Nobody runs a body under that lock any more, so a call that
//! would give up asks again until the release has arrived. The same goes for the lock of a dropped
//! body, whose release is planned for a little later.

use std::time::Duration;

use super::grant::Timing;
use crate::backend::Refusal;
use crate::background::clock::BootInstant;
use crate::holder::{StoredLock, token_of};
use crate::key::Keys;
use crate::lease::active_leases::ActiveLeases;
use crate::lease::releases_in_flight::ReleaseId;

/// The releases that one call may meet.
#[derive(Default)]
pub(super) struct OwnReleases {
    /// The newest release of the call's keys that began before the call, if it or an older one was
    /// still in flight at the call's last request. A refusal need not name them: it may name only
    /// the oldest of several holders.
    in_flight: Option<ReleaseId>,
    /// Until when a dropped body keeps one of the call's locks.
    pub(super) kept_until: Option<BootInstant>,
    /// The claim that has refused the call's last request, although it was released.
    abandoned: Option<AbandonedClaim>,
}

/// A claim that a cancelled or failed request has left. The backend retries its release.
struct AbandonedClaim {
    token: String,
    /// When the first request was sent that it has refused.
    since: BootInstant,
}

impl OwnReleases {
    pub(super) fn of(leases: &ActiveLeases, keys: &Keys) -> Self {
        let (in_flight, kept_until) = leases.releases.of(keys);
        Self {
            in_flight,
            kept_until,
            abandoned: None,
        }
    }

    /// For a call that no dropped body keeps waiting.
    pub(super) fn behind(in_flight: Option<ReleaseId>) -> Self {
        Self {
            in_flight,
            ..Self::default()
        }
    }

    pub(super) fn begin_request(&mut self, leases: &ActiveLeases, keys: &Keys) {
        self.in_flight = self.in_flight.filter(|id| leases.releases.has_up_to(*id, keys));
    }

    /// If the last refusal has named an abandoned claim, returns for how long that has been in the
    /// call's way by `now`.
    pub(super) fn blocked_for(&self, now: BootInstant) -> Option<Duration> {
        self.abandoned.as_ref().map(|claim| now.since(claim.since))
    }

    /// Also hurries the releases that the refusal names.
    pub(super) fn may_explain(&mut self, refusal: &Refusal, timing: Timing, leases: &ActiveLeases) -> bool {
        let releases = &leases.context.capabilities.releases;
        let is_released = |holder: &StoredLock| releases.is_released(holder.value.as_bytes());
        if let Some(first) = refusal.holders.first()
            && refusal.holders.iter().all(is_released)
        {
            for holder in &refusal.holders {
                releases.hurry(holder.value.as_bytes());
            }
            self.record_abandoned(token_of(&first.value), timing.sent);
            return true;
        }
        self.abandoned = None;
        self.in_flight.is_some()
    }

    fn record_abandoned(&mut self, token: &str, since: BootInstant) {
        if self.abandoned.as_ref().is_none_or(|last| last.token != token) {
            self.abandoned = Some(AbandonedClaim {
                token: token.to_owned(),
                since,
            });
        }
    }
}
