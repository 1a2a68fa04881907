//! [`Gate`]: holds a request back until it is safe to send to a Redis master. The gate then holds
//! the reply back until the caller may act on it, for example until a replica has confirmed the
//! write. Both decisions follow from the master's `View`: what the manager last learned of the
//! master's settings, replicas and failovers.

use std::sync::Arc;
use std::time::Duration;

use super::policy::RequestPolicy;
use super::view::{Risk, Verdict, View};
use super::waits::Wait;
use super::{Master, messages};
use crate::backend::redis::client::connection::Connection;
use crate::backend::redis::client::error::no_reply;
use crate::backend::{Applied, BackendError, BackendResult, Unavailability};
use crate::background::clock::BootInstant;
use crate::background::runtime::{BackgroundRuntime, Deadline};

/// While the gate holds back a request or a reply, it checks the master's health this often.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long an acquire waits for a replica to confirm the lock that the master has granted. During
/// that wait, the caller cannot use the lock, but the lock already keeps other callers out. So
/// after about this time, the acquire fails, and the lock is released. If the obstacle is only a
/// slow health check, the request's own deadline applies instead.
const GRANT_CONFIRMATION_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Clone, Copy)]
pub(super) struct Gate<'a> {
    pub(super) master: &'a Arc<Master>,
    pub(super) connection: &'a Connection,
    pub(super) policy: RequestPolicy<'a>,
}

impl Gate<'_> {
    /// Returns how many replicas the WAIT after the request must ask for (0 for no WAIT), or `None`
    /// if the request may not be sent now.
    ///
    /// Also starts a health check if one is due. The check runs concurrently with the request, so
    /// it adds no round trip.
    pub(super) fn try_admit(self, now: BootInstant, runtime: &Arc<BackgroundRuntime>) -> Option<usize> {
        let view = self.master.observer.view.borrow();
        let due_since = now.minus(self.policy.health_check_interval());
        let is_due = !view.is_checked_since(due_since);
        let admitted = view.admit(self.policy);
        drop(view);
        if is_due {
            self.master
                .start_health_check(due_since, self.policy.marker_prefix, runtime);
        }
        admitted
    }

    /// Like [`try_admit`](Self::try_admit), but waits until the request may be sent.
    pub(super) async fn admit(self, deadline: &Deadline) -> BackendResult<usize> {
        let runtime = deadline.runtime();
        let now = runtime.clock.now();
        match self.try_admit(now, runtime) {
            Some(replicas) => Ok(replicas),
            None => Box::pin(self.until(now, deadline, deadline, |view| view.admit(self.policy))).await,
        }
    }

    /// Returns true if the caller may act on the reply to a request. `sent` is when the request was
    /// sent, and `replicas` is how many replicas have confirmed the request.
    pub(super) fn is_trusted(self, sent: BootInstant, replicas: usize) -> bool {
        self.is_trusted_in(&self.master.observer.view.borrow(), sent, replicas)
    }

    /// Waits until the caller [may act on the reply](Self::is_trusted), and sends further WAITs if
    /// replicas must still confirm the request. `wait` is the WAIT that was sent after the request,
    /// if any.
    ///
    /// If this method fails, the master has still applied the request, but a failover may undo it.
    pub(super) async fn pass(
        self,
        sent: BootInstant,
        mut wait: Option<Arc<Wait>>,
        deadline: &Deadline,
    ) -> BackendResult<()> {
        if !self.policy.kind.needs_replica() {
            wait = None;
        }
        let soft_deadline = if self.policy.kind.is_grant() {
            deadline.within(GRANT_CONFIRMATION_TIMEOUT)
        } else {
            deadline.clone()
        };
        let mut replicas = 0;
        loop {
            if let Some(wait) = wait.take() {
                replicas = wait.count(self.connection, deadline).await?;
            }
            let missing = |view: &View| {
                if self.is_trusted_in(view, sent, replicas) {
                    Some(0)
                } else {
                    view.replicas_to_await(self.policy).filter(|wanted| replicas < *wanted)
                }
            };
            let wanted = self.until(sent, deadline, &soft_deadline, missing).await?;
            if wanted == 0 {
                return Ok(());
            }
            let waits = &self.master.waits;
            wait = Some(waits.request(
                self.connection,
                wanted,
                self.policy.marker(),
                deadline.runtime(),
                Arc::clone,
            ));
        }
    }

    fn is_trusted_in(self, view: &View, sent: BootInstant, replicas: usize) -> bool {
        // If the connection has closed before any replica has confirmed the write, the write may be
        // lost: the server may have restarted or been replaced. `view` may already describe the new
        // server, and report it as healthy. So in that case, do not trust the reply, whatever
        // `view` says.
        let may_be_undone = self.policy.kind.needs_replica() && replicas == 0 && self.connection.is_closed();
        !may_be_undone && view.is_trusted(self.policy, sent, self.connection.failover_epoch(), replicas)
    }

    /// Repeats health checks of the master, which update its `View`, until `decide` returns `Some`.
    /// `made` is the time at which the caller made the request that is being held back.
    ///
    /// Gives up at `soft_deadline`, which may be earlier than `deadline`, if the request is held
    /// back by a possible failover, or by a lagging replica while `min_replicas` is not set.
    /// Otherwise gives up at `deadline`. [`failure`](Self::failure) has the exact rules, and the
    /// cases that fail sooner.
    async fn until<T>(
        self,
        made: BootInstant,
        deadline: &Deadline,
        soft_deadline: &Deadline,
        decide: impl Fn(&View) -> Option<T>,
    ) -> BackendResult<T> {
        let runtime = deadline.runtime();
        let mut changes = self.master.observer.view.subscribe();
        loop {
            let check_since = {
                let view = changes.borrow_and_update();
                if let Some(decided) = decide(&view) {
                    return Ok(decided);
                }
                if let Some(failure) = self.failure(&view, made, deadline, soft_deadline) {
                    return Err(failure);
                }
                match view.verdict(self.policy.requires) {
                    Verdict::Refuse(Risk::VotersDenied) => {
                        self.master.observer.ask_sentinels();
                        made
                    }
                    Verdict::Refuse(_) => made,
                    _ => runtime.clock.now().minus(POLL_INTERVAL),
                }
            };
            self.master
                .start_health_check(check_since, self.policy.marker_prefix, runtime);
            let _changed = deadline.within(POLL_INTERVAL).limit(changes.changed()).await;
        }
    }

    /// For a request that the gate is holding back, returns the error with which the request must
    /// fail now, or `None` if the request may keep waiting.
    fn failure(
        self,
        view: &View,
        made: BootInstant,
        deadline: &Deadline,
        soft_deadline: &Deadline,
    ) -> Option<BackendError> {
        if self.connection.is_closed() || self.connection.failover_epoch() != view.failover_epoch {
            return Some(messages::replaced());
        }
        let has_timed_out = deadline.left().is_zero();
        if has_timed_out && self.connection.is_unresponsive() {
            return Some(no_reply("waiting for a reply from", Applied::No));
        }
        // `view` may show an unsafe setting, a missing permission or a lagging replica that has
        // since been repaired. So such a problem fails the request early only if the problem was
        // seen again after the request was `made`: by a new query of the server, or by a new WAIT
        // timeout (`is_late_again`).
        let is_late_again = view.replica_lag.is_some_and(|replica_lag| replica_lag.until >= made);
        match (
            view.verdict(self.policy.requires),
            &view.health_check,
            view.min_replicas,
        ) {
            (Verdict::Refuse(risk), Some(health_check), _) if view.found_at(risk) >= Some(made) => Some(
                messages::refusal(risk, health_check, &self.master.observer.failover_voters),
            ),
            (Verdict::Lagging, _, Some(wanted)) if is_late_again || has_timed_out => {
                Some(messages::too_few_replicas(wanted))
            }
            (Verdict::Lagging, _, None) if soft_deadline.left().is_zero() => Some(messages::unconfirmed(view)),
            (Verdict::Unverified | Verdict::WaitForAll(_), ..) if soft_deadline.left().is_zero() => {
                Some(messages::replaced())
            }
            // The time is up, but no lagging replica or failover is to blame: the server has not
            // answered the health check in time. Report that like any other slow request.
            _ if has_timed_out => Some(BackendError {
                unavailability: Unavailability::Slow,
                ..no_reply("waiting for a reply from", Applied::No)
            }),
            _ => None,
        }
    }
}
