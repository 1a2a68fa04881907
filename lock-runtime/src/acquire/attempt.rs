//! Sends acquire requests on behalf of a caller or an acquire task.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;
use uuid::Uuid;

use crate::acquire::Acquirer;
use crate::acquire::multi_key::{self, Rounds};
use crate::backend::{
    AcquireRequest, Acquired, BackendError, BackendErrorKind, Claim, Fences, OwnerToken, REPLY_TIMEOUT,
};
use crate::background::clock::BootInstant;
use crate::context::ManagerContext;
use crate::context::outage_log::{FailingOperation, FailureGuard};
use crate::holder::{LongHold, StoredLock, permits_of, whole_millis};
use crate::key::{Key, Keys};
use crate::lease::release;
use crate::lease::state::{NewLease, deadline, next_renewal};
use crate::options::{Caller, LeaseOptions, LockMode, ResolvedOptions};
use crate::telemetry::Telemetry;

/// Requests must keep failing for this long before an outage is reported. A brief failure is
/// normal, because servers and proxies close idle connections.
const SHORTEST_OUTAGE: Duration = Duration::from_millis(500);
/// If a single request takes this long to fail, an outage is reported at once, without waiting for
/// `SHORTEST_OUTAGE`. Replacing a dead connection takes less time than this, so it is not reported
/// as an outage.
const LONG_SILENCE: Duration = Duration::from_secs(2);

/// Creates a claim for a new lease. The owner token comes from the operating system's random number
/// generator, so that a fork of this process or a clone of its virtual machine does not produce the
/// same token.
pub(crate) fn new_claim(context: &ManagerContext, keys: Keys, options: &ResolvedOptions, is_contended: bool) -> Claim {
    let value = OwnerToken {
        token: Uuid::new_v4(),
        owner: context.owner.clone(),
        function: options.site.function,
        long_hold: LongHold::label(&options.lease),
        since: wall_time(),
        mode: options.mode,
    };
    Claim {
        keys,
        value,
        is_contended,
    }
}

/// The wall-clock time in milliseconds since 1970. It is for display only.
pub(crate) fn wall_time() -> u64 {
    let elapsed = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX)
}

#[derive(Debug)]
pub(crate) enum NotGranted {
    /// Another claim holds the lock. The value is `None` if the holder is unknown.
    Busy(Option<StoredLock>),
    /// Like `Busy`, but the claim now has a position in the backend's wait queue.
    Queued(Option<StoredLock>),
    Failed(BackendError),
    ShutDown,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Granted {
    pub(crate) fences: Fences,
    /// The number of semaphore permits that are still available, or 0 for other locks.
    pub(crate) free_permits: u32,
    /// When the request was sent. The lease's ttl counts from here.
    pub(crate) sent: BootInstant,
    /// The server issued `fences` no earlier than this.
    pub(crate) issued_after: BootInstant,
    /// True if the server reported that it passed the lock to another process first.
    pub(crate) follows_other_process: bool,
    pub(crate) ttl: Duration,
    /// When the reply or the notification arrived.
    pub(crate) granted_at: BootInstant,
}

impl Granted {
    /// Builds the lease for this grant. `options` must have the same ttl as the request.
    #[inline]
    pub(crate) fn lease(&self, claim: Claim, options: &LeaseOptions) -> NewLease {
        NewLease {
            claim,
            fence: self.fences.first,
            deadline: deadline(self.sent, self.ttl),
            // After a slow reply, the renewal time may already have passed. Use `granted_at` in
            // that case. Otherwise the first renewal would count as late, and log a false warning.
            next_renewal: next_renewal(self.sent, options).max(self.granted_at),
            granted_at: self.granted_at,
            hand_offs: None,
        }
    }
}

pub(crate) struct Attempt<'a> {
    acquirer: &'a Acquirer,
    caller: Caller,
    /// Which key was held by another claim at the last refusal, as an index into the claim's keys.
    pub(crate) busy_key: Option<usize>,
    /// The keys at which the rounds of a multi-key request end.
    rounds: Rounds,
    /// The order in which a [reservation](super::reservation) acquires the claim's keys, as
    /// indices. Empty without a reservation.
    pub(crate) reserves: Vec<usize>,
    pub(crate) latency: Duration,
    /// The timeout of the next request. It doubles whenever a request times out.
    timeout: Duration,
    /// When the current series of failures began. `None` if the last request did not fail.
    failing: Option<(BootInstant, FailureGuard)>,
    /// Makes a shutdown wait for this attempt, even after the grace period. A request in flight may
    /// still acquire a lock, which must then be released.
    _tokens: [TaskTrackerToken; 2],
}

impl<'a> Attempt<'a> {
    pub(crate) fn new(acquirer: &'a Acquirer, caller: Caller) -> Self {
        Self {
            _tokens: [&acquirer.context().pending_acquires, &acquirer.context().releases].map(TaskTracker::token),
            acquirer,
            caller,
            busy_key: None,
            rounds: Rounds::default(),
            reserves: Vec::new(),
            latency: Duration::ZERO,
            timeout: REPLY_TIMEOUT,
            failing: None,
        }
    }

    /// Continues after another attempt of the same call, which found the key at this index held.
    pub(crate) fn after_refusal(mut self, busy_key: Option<usize>) -> Self {
        self.busy_key = busy_key;
        self.rounds.record_refusal(busy_key, false);
        self
    }

    /// Sends one request, or several for a multi-key claim. Times out at `until` at the latest.
    ///
    /// Cancel safe: if the future is dropped, the backend releases any lock that it acquired.
    ///
    /// # Errors
    ///
    /// [`NotGranted`] if the lock is held, the request failed, or the manager is shutting down.
    pub(crate) async fn request(
        &mut self,
        claim: &Claim,
        request: &AcquireRequest,
        until: BootInstant,
    ) -> Result<Granted, NotGranted> {
        let (context, clock) = (self.acquirer.context(), self.acquirer.clock());
        if context.is_closed_to(self.caller) {
            return Err(NotGranted::ShutDown);
        }
        // Read the clock before sending: the ttl must count from the request, not from the reply
        // (Redis documentation; node-redlock#296).
        let sent = clock.now();
        let reply = if claim.keys.are_several() {
            let timeout = || self.timeout.min(until.since(clock.now()));
            let acquire = multi_key::acquire(self.acquirer, claim, *request, &self.rounds, &self.reserves, &timeout);
            Box::pin(acquire).await
        } else {
            let timeout = self.timeout.min(until.since(sent));
            context.backend.acquire(claim, request, timeout).await
        };
        let now = clock.now();
        let reply = reply.map_err(|failure| {
            if now.since(sent) >= self.timeout {
                self.timeout = self.timeout.saturating_mul(2);
            }
            self.record_failure(claim.key(), sent, &failure);
            NotGranted::Failed(failure)
        })?;
        (self.failing, self.latency) = (None, now.since(sent));
        if let Acquired::Busy(holder) | Acquired::Queued(holder) = &reply {
            let busy_key = holder.as_ref().map(|holder| holder.key_index);
            self.busy_key = busy_key;
            if claim.keys.are_several() {
                let has_no_queue = request.queue.is_some() && matches!(reply, Acquired::Busy(_));
                self.rounds.record_refusal(busy_key, has_no_queue);
            }
            self.compare_permits(claim, holder.as_ref());
        }
        self.acquirer.breaker.record_reply(now);
        context.backend_replied(now, &Telemetry::DISABLED);
        match reply {
            Acquired::Granted { fences, free_permits } => {
                let granted = Granted {
                    fences,
                    free_permits,
                    sent,
                    issued_after: sent,
                    follows_other_process: false,
                    ttl: request.ttl,
                    granted_at: now,
                };
                self.acquirer.check_grant(claim, self.caller, granted)
            }
            Acquired::Busy(holder) => Err(NotGranted::Busy(holder)),
            Acquired::Queued(holder) => Err(NotGranted::Queued(holder)),
        }
    }

    /// Warns if the holder and this claim disagree on the number of semaphore permits. That is a
    /// mistake, unless a deploy is changing the number.
    fn compare_permits(&self, claim: &Claim, holder: Option<&StoredLock>) {
        if let LockMode::Permits(own) = claim.value.mode
            && let Some(theirs) = holder.and_then(|holder| permits_of(&holder.value))
            && own != theirs
        {
            let now = self.acquirer.clock().now();
            self.acquirer.context().permits_differ(now, claim.key(), own, theirs);
        }
    }

    /// Records a failed request, and reports an outage if requests have been failing for long
    /// enough.
    fn record_failure(&mut self, key: &Key, sent: BootInstant, failure: &BackendError) {
        let acquirer = self.acquirer;
        if matches!(
            failure.kind,
            BackendErrorKind::Transient | BackendErrorKind::Releasing | BackendErrorKind::Unconfirmed
        ) {
            let (context, now) = (acquirer.context(), acquirer.clock().now());
            let (since, _) = self
                .failing
                .get_or_insert_with(|| (now, FailureGuard::new(context, FailingOperation::Acquire)));
            if now.since(*since) >= SHORTEST_OUTAGE || now.since(sent) >= LONG_SILENCE {
                context.backend_failed(now, &Telemetry::DISABLED, Some(key), &failure.reason);
            }
        }
        acquirer.breaker.record_failure(&acquirer.active_leases, sent, failure);
    }
}

impl Acquirer {
    /// Rejects and releases a grant that arrived after its lease expired or after a shutdown began.
    #[inline]
    fn check_grant(&self, claim: &Claim, caller: Caller, granted: Granted) -> Result<Granted, NotGranted> {
        let not_granted = if self.context().is_closed_to(caller) {
            NotGranted::ShutDown
        } else if granted.granted_at >= deadline(granted.sent, granted.ttl) {
            NotGranted::Failed(late_reply_failure(&granted))
        } else {
            return Ok(granted);
        };
        self.give_up(claim.clone(), granted.ttl);
        Err(not_granted)
    }

    /// Logs a rate-limited warning if an open PostgreSQL transaction, tied to an earlier lease,
    /// blocks the lock. The caller may be blocking itself with its own transaction.
    ///
    /// Normally this warns only once the transaction has outlived its lease by `OPEN_TIE_GRACE`. A
    /// call that does not wait would have returned by then. So it warns at once if the transaction
    /// may be its own, that is, if the earlier lease had this manager's owner label.
    pub(crate) fn report_open_tie(
        &self,
        keys: &Keys,
        options: &ResolvedOptions,
        not_granted: &NotGranted,
        telemetry: &Telemetry,
    ) {
        let waits = options.wait.holder > Some(Duration::ZERO);
        if let NotGranted::Busy(Some(holder)) | NotGranted::Queued(Some(holder)) = not_granted
            && let Some(tie) = &holder.tie
            && (tie.grace_left().is_none() || (!waits && tie.owner() == &*self.context().owner))
            && self.context().must_report_tie(self.clock().now(), tie)
        {
            telemetry.blocked_by_tie(keys.all().get(holder.key_index).unwrap_or(keys.first()), tie);
        }
    }

    pub(crate) fn give_up(&self, claim: Claim, ttl: Duration) {
        drop(release::give_up(self.context(), self.background(), claim, ttl));
    }
}

fn late_reply_failure(granted: &Granted) -> BackendError {
    let (delay, ttl) = (whole_millis(granted.granted_at.since(granted.sent)), granted.ttl);
    BackendError::unknown(format!(
        "the reply to the acquire request came after {delay:?}, when the lease of {ttl:?} had already expired; use a longer ttl, or a faster connection to the server"
    ))
}
