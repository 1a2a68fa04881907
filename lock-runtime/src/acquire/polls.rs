//! [`Polls`]: how long a waiter sleeps after a refusal.

use std::time::Duration;

use super::grant::Timing;
use crate::backend::Coverage;
use crate::background::backoff::JitteredBackoff;
use crate::background::clock::BootInstant;
use crate::holder::{StoredLock, since_of, token_of};
use crate::options::{DEFAULT_BACKOFF, MAX_DURATION, ResolvedOptions, Role, STANDBY_INTERVAL};

/// The longest poll interval of a waiter that is in the server's wait queue, unless it is patient.
pub(super) const MAX_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The longest poll interval of a job. A worker may have a thousand jobs that wait.
const MAX_JOB_INTERVAL: Duration = Duration::from_secs(15);

pub(super) struct Polls {
    /// The call's option `backoff`. In process, only a notification or an expiry wakes a waiter.
    limits: (Duration, Duration),
    backoff: JitteredBackoff,
    /// The interval while the waiter will be told of the release. A poll then finds only a lost
    /// notification.
    when_told: Duration,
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
            when_told: match options.lease.role {
                Role::Job => never.map_or(MAX_JOB_INTERVAL, |never| never.1),
                Role::Leader if limits == DEFAULT_BACKOFF => STANDBY_INTERVAL,
                _ => limits.1,
            },
            slows_down: options.lease.role == Role::Job && !options.is_in_process,
            last_holder: (String::new(), BootInstant::NEVER),
        }
    }

    /// Returns the longest interval after a poll at `now`, if only a poll may find the release.
    fn when_not_told(&self, now: BootInstant) -> Duration {
        if !self.slows_down {
            return self.limits.1;
        }
        // Add no more than a quarter to the wait.
        (now.since(self.last_holder.1) / 4).clamp(MAX_POLL_INTERVAL, MAX_JOB_INTERVAL)
    }

    /// Returns the next interval of a waiter that has `turns` holds before its own.
    fn in_queue(&mut self, turns: u32, shortest: Duration) -> Duration {
        let delay = self.backoff.next().saturating_mul(turns.saturating_add(1));
        delay.max(shortest).min(self.limits.1)
    }

    /// Returns how much longer than [`MAX_POLL_INTERVAL`] a patient waiter may sleep after a poll.
    pub(super) fn sleep(&self, now: BootInstant, coverage: Coverage) -> Duration {
        let longest = match coverage {
            Coverage::All | Coverage::ThisLibrary => self.when_told,
            Coverage::OwnProcess => self.when_not_told(now),
        };
        longest.saturating_sub(MAX_POLL_INTERVAL)
    }

    /// `coverage` is `None` if the waiter has no position on the server. `sleep` is what its
    /// request has announced, and `turns` the number of holds before its own.
    pub(super) fn delay(
        &mut self,
        holder: &StoredLock,
        turns: u32,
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
        let polls_rarely = self.when_told > self.limits.1;
        let mut delay = match coverage {
            Some(Coverage::All) => self.when_told,
            Some(Coverage::ThisLibrary) if polls_rarely && since_of(&holder.value).is_some() => self.when_told,
            _ if self.slows_down => self.when_not_told(timing.sent),
            None => self.backoff.next(),
            // Pub/sub can fail in silence, so a call still polls. It pauses longer, because a poll
            // in flight delays the reaction to a notification.
            Some(Coverage::ThisLibrary) => self.in_queue(turns, timing.latency() * 4),
            // The lock is kept for this waiter until it polls, so poll fast near the front of a
            // queue that moves.
            Some(Coverage::OwnProcess) => {
                if has_moved {
                    self.backoff = JitteredBackoff::new(self.limits.0, self.limits.1);
                }
                // Polls without a pause would slow a slow server down further.
                self.in_queue(turns, timing.latency() / 2)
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
