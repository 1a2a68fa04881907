//! [`Polls`]: how long a waiter sleeps after a refusal.

use std::time::Duration;

use super::grant::Timing;
use crate::backend::Coverage;
use crate::background::backoff::JitteredBackoff;
use crate::background::clock::BootInstant;
use crate::holder::{StoredLock, token_of};
use crate::options::{MAX_DURATION, ResolvedOptions};

/// The longest poll interval of a waiter that is in the server's wait queue, unless it is patient.
pub(super) const MAX_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The longest poll interval of a job. A worker may have a thousand jobs that wait.
const MAX_JOB_INTERVAL: Duration = Duration::from_secs(15);

pub(super) struct Polls {
    /// The call's option `backoff`. In process, only a notification or an expiry wakes a waiter.
    limits: (Duration, Duration),
    backoff: JitteredBackoff,
    /// True for a job, while it may poll less often behind one holder.
    slows_down: bool,
    /// The owner token that the last refusal named, and when a refusal first named it.
    last_holder: (String, BootInstant),
}

impl Polls {
    pub(super) fn new(options: &ResolvedOptions) -> Self {
        let never = options.is_in_process.then_some((MAX_DURATION, MAX_DURATION));
        let limits = never.unwrap_or(options.backoff);
        Self {
            limits,
            backoff: JitteredBackoff::new(limits.0, limits.1),
            slows_down: options.job_age.is_some() && !options.is_in_process,
            last_holder: (String::new(), BootInstant::NEVER),
        }
    }

    /// Returns the longest interval after a poll at `now`.
    fn longest(&self, now: BootInstant, coverage: Option<Coverage>) -> Duration {
        match coverage {
            _ if !self.slows_down => self.limits.1,
            Some(Coverage::All) => MAX_JOB_INTERVAL,
            // Only a poll may find the release, so add no more than a quarter to the wait.
            _ => (now.since(self.last_holder.1) / 4).clamp(MAX_POLL_INTERVAL, MAX_JOB_INTERVAL),
        }
    }

    /// Returns how much longer than [`MAX_POLL_INTERVAL`] a patient waiter may sleep after a poll.
    pub(super) fn sleep(&self, now: BootInstant, coverage: Coverage) -> Duration {
        self.longest(now, Some(coverage)).saturating_sub(MAX_POLL_INTERVAL)
    }

    /// `coverage` is `None` if the waiter has no position on the server. `sleep` is what its
    /// request has announced.
    pub(super) fn delay(
        &mut self,
        holder: &StoredLock,
        timing: Timing,
        coverage: Option<Coverage>,
        sleep: Duration,
    ) -> Duration {
        let has_moved = self.last_holder.0 != token_of(&holder.value);
        if has_moved {
            // Without notifications, a job that sleeps would miss each of its turns on a busy lock.
            self.slows_down &= self.last_holder.0.is_empty() || !matches!(coverage, Some(Coverage::OwnProcess));
            self.last_holder = (token_of(&holder.value).to_owned(), timing.replied);
        }
        let mut delay = match coverage {
            _ if self.slows_down => self.longest(timing.sent, coverage),
            None => self.backoff.next(),
            // A poll in flight delays the reaction to a notification, so poll less often.
            Some(Coverage::All) => self.limits.1,
            Some(Coverage::ThisLibrary) => self.backoff.next().max(self.limits.1.min(timing.latency() * 4)),
            // The lock is kept for this waiter until it polls, so poll fast while the queue moves.
            Some(Coverage::OwnProcess) => {
                if has_moved {
                    self.backoff = JitteredBackoff::new(self.limits.0, self.limits.1);
                }
                self.backoff.next()
            }
        };
        if coverage.is_some() {
            delay = delay.min(MAX_POLL_INTERVAL + sleep);
        }
        // Poll again when the holder's ttl ends, plus 1 ms because servers round it down.
        if let Some(left) = holder.remaining {
            delay = delay.min(left + Duration::from_millis(1));
        }
        // Also poll when the warning about an open tie is due, because only a refusal logs it.
        if let Some(left) = holder.tie.as_ref().and_then(|tie| tie.grace_left()) {
            delay = delay.min(left);
        }
        delay
    }
}
