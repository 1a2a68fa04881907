//! [`ReleasedClaims`]: the claims that a backend has given up, and that a server may still have.
//!
//! An acquire can find its lock held by one of them, because the release has not arrived yet. That
//! must not count as a conflict.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use tokio::sync::Notify;
use uuid::Uuid;

use crate::background::clock::{BootInstant, Clock};
use crate::sync::Mutex;

/// This should exceed the number of releases that are on their way to a healthy server.
const MAX_RECENT: usize = 1_024;

#[derive(Default)]
pub(crate) struct ReleasedClaims {
    recent: Mutex<VecDeque<Uuid>>,
    /// These have no limit, because an outage can leave any number of them.
    retried: Mutex<HashMap<Uuid, Retried>>,
}

struct Retried {
    /// A claim has a release for each of its locks and servers.
    releases: usize,
    /// Until then, its locks are meant to stay held.
    free_at: BootInstant,
    hurried: Arc<Notify>,
}

/// A release that is retried until this is dropped.
pub(crate) struct Retry {
    claims: Arc<ReleasedClaims>,
    token: Uuid,
    clock: Clock,
    pub(super) hurried: Arc<Notify>,
}

impl ReleasedClaims {
    /// Records that the claim with this owner token is released, although the release may not have
    /// reached the server yet.
    pub(crate) fn record(&self, token: Uuid) {
        let mut recent = self.recent.lock();
        // The locks of a multi-key claim are released one after the other, with the same token.
        if recent.front() != Some(&token) {
            recent.truncate(MAX_RECENT - 1);
            recent.push_front(token);
        }
    }

    /// Records that a request of this claim has failed, so that its release must be retried.
    pub(crate) fn begin_retry(self: &Arc<Self>, token: Uuid, free_at: BootInstant, clock: Clock) -> Retry {
        let mut retried = self.retried.lock();
        let claim = retried.entry(token).or_insert_with(|| Retried {
            releases: 0,
            free_at,
            hurried: Arc::default(),
        });
        claim.releases += 1;
        Retry {
            claims: Arc::clone(self),
            token,
            clock,
            hurried: Arc::clone(&claim.hurried),
        }
    }

    /// Returns true if `holder` is a claim that was released recently, or is still being released.
    /// `holder` is the lock's value on the server: the owner token, a space, and the owner label.
    pub(crate) fn contains(&self, holder: &str, now: BootInstant) -> bool {
        owner_token(holder)
            .is_some_and(|token| self.overdue(token, now).is_some() || self.recent.lock().contains(&token))
    }

    /// If the release of `holder` is being retried, ends its pause and returns true. Call this when
    /// a server has named `holder`, and so is back.
    pub(crate) fn hurry(&self, holder: &str, now: BootInstant) -> bool {
        let hurried = owner_token(holder).and_then(|token| self.overdue(token, now));
        hurried.inspect(|hurried| hurried.notify_waiters()).is_some()
    }

    fn overdue(&self, token: Uuid, now: BootInstant) -> Option<Arc<Notify>> {
        let retried = self.retried.lock();
        let claim = retried.get(&token).filter(|claim| claim.free_at <= now)?;
        Some(Arc::clone(&claim.hurried))
    }
}

impl Drop for Retry {
    fn drop(&mut self) {
        // A refusal that is older than the release may not have been read yet.
        if self.claims.overdue(self.token, self.clock.now()).is_some() {
            self.claims.record(self.token);
        }
        if let Entry::Occupied(mut claim) = self.claims.retried.lock().entry(self.token) {
            claim.get_mut().releases -= 1;
            if claim.get().releases == 0 {
                claim.remove();
            }
        }
    }
}

fn owner_token(holder: &str) -> Option<Uuid> {
    Uuid::try_parse(holder.split(' ').next()?).ok()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::background::random::random_id;
    use crate::background::runtime::BackgroundRuntime;

    fn release_many_others(claims: &ReleasedClaims) {
        for _ in 0..MAX_RECENT {
            claims.record(random_id());
        }
    }

    #[test]
    fn recently_released_claims_are_remembered() {
        let claims = ReleasedClaims::default();
        let contains = |holder: &str| claims.contains(holder, BootInstant::from_nanos(0));
        let ours = random_id();
        let holder = format!("{ours} owner");
        assert!(!contains(&holder));
        claims.record(ours);
        assert!(contains(&holder) && !contains("a foreign value"));
        release_many_others(&claims);
        assert!(!contains(&holder));
        assert_eq!(claims.recent.lock().len(), MAX_RECENT);
    }

    #[tokio::test(start_paused = true)]
    async fn retried_claim_counts_from_end_of_its_hold_until_after_its_last_release() {
        let clock = BackgroundRuntime::on_caller_runtime(tokio::runtime::Handle::current()).clock;
        let claims = Arc::new(ReleasedClaims::default());
        let ours = random_id();
        let is_released = || claims.contains(&format!("{ours} owner"), clock.now());
        let hold = Duration::from_secs(2);
        let [first, second] = [(); 2].map(|()| claims.begin_retry(ours, clock.now().plus(hold), clock));
        assert!(!is_released());
        tokio::time::sleep(hold).await;
        drop(first);
        release_many_others(&claims);
        assert!(is_released());
        drop(second);
        assert!(is_released() && claims.retried.lock().is_empty());
    }
}
