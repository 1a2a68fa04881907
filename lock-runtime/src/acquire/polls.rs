//! [`Polls`]: how long a waiter sleeps after a refusal.

use std::time::Duration;

use crate::backend::Coverage;
use crate::background::backoff::JitteredBackoff;
use crate::holder::{StoredLock, token_of};

/// The longest poll interval of a waiter that is in the server's wait queue, unless it is patient.
pub(super) const MAX_POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(super) struct Polls {
    /// The call's option `backoff`.
    limits: (Duration, Duration),
    backoff: JitteredBackoff,
    /// The owner token that the last refusal named.
    last_holder: String,
}

impl Polls {
    pub(super) fn new(limits: (Duration, Duration)) -> Self {
        Self {
            limits,
            backoff: JitteredBackoff::new(limits.0, limits.1),
            last_holder: String::new(),
        }
    }

    /// Returns how much longer than [`MAX_POLL_INTERVAL`] a patient waiter may sleep next.
    pub(super) fn sleep(&self) -> Duration {
        self.limits.1.saturating_sub(MAX_POLL_INTERVAL)
    }

    /// `coverage` is `None` if the waiter has no position on the server. `sleep` is what its
    /// request has announced.
    pub(super) fn delay(
        &mut self,
        holder: &StoredLock,
        latency: Duration,
        coverage: Option<Coverage>,
        sleep: Duration,
    ) -> Duration {
        let mut delay = match coverage {
            None => self.backoff.next(),
            // A poll in flight delays the reaction to a notification, so poll less often.
            Some(Coverage::All) => self.limits.1,
            Some(Coverage::ThisLibrary) => self.backoff.next().max(self.limits.1.min(latency * 4)),
            // The lock is kept for this waiter until it polls, so poll fast while the queue moves.
            Some(Coverage::OwnProcess) => {
                if self.last_holder != token_of(&holder.value) {
                    *self = Self::new(self.limits);
                    self.last_holder = token_of(&holder.value).to_owned();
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
