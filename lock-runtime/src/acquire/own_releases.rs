//! [`OwnReleases`]: tells whether a refusal may come from a lock that this manager is releasing.
//!
//! An acquire can overtake a release. Nobody runs a body under that lock any more, so a call that
//! would give up asks again until the release has arrived. The same goes for the lock of a dropped
//! body, whose release is planned for a little later.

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
    /// The last claim that has refused the call after it was released.
    abandoned: Option<AbandonedClaim>,
    /// True if the last refusal has named a claim that a failure has left on the server.
    pub(super) is_retried: bool,
}

/// A claim that a cancelled or failed request has left. The backend retries its release.
struct AbandonedClaim {
    token: String,
    /// When it first refused the call.
    since: BootInstant,
}

impl OwnReleases {
    pub(super) fn of(leases: &ActiveLeases, keys: &Keys) -> Self {
        let (in_flight, kept_until) = leases.releases.of(keys);
        Self {
            in_flight,
            kept_until,
            ..Self::default()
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

    /// Returns true if the last abandoned claim appeared after `time`, so its release is not late
    /// yet.
    pub(super) fn is_newer_than(&self, time: BootInstant) -> bool {
        self.abandoned.as_ref().is_some_and(|claim| claim.since > time)
    }

    /// Retries the failed releases of the claims that a refusal names, because the server is back.
    pub(super) fn hurry(&mut self, refusal: &Refusal, leases: &ActiveLeases, now: BootInstant) {
        self.is_retried = false;
        for holder in &refusal.holders {
            self.is_retried |= leases.context.capabilities.releases.claims().hurry(&holder.value, now);
        }
    }

    pub(super) fn may_explain(&mut self, refusal: &Refusal, leases: &ActiveLeases) -> bool {
        if let Some(first) = refusal.holders.first()
            && refusal.holders.iter().all(|holder| is_released(holder, leases))
        {
            self.record_abandoned(token_of(&first.value), leases.background.clock.now());
            return true;
        }
        self.in_flight.is_some()
    }

    fn record_abandoned(&mut self, token: &str, now: BootInstant) {
        if self.abandoned.as_ref().is_none_or(|last| last.token != token) {
            self.abandoned = Some(AbandonedClaim {
                token: token.to_owned(),
                since: now,
            });
        }
    }
}

/// Returns true if `holder` is a claim that this manager has given up.
pub(super) fn is_released(holder: &StoredLock, leases: &ActiveLeases) -> bool {
    let claims = leases.context.capabilities.releases.claims();
    claims.contains(&holder.value, leases.background.clock.now())
}
