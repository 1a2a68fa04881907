//! [`Confirmation`]: waits until enough replicas have what a reply relies on.

use std::sync::Arc;
use std::time::Duration;

use redis::Value;

use super::detection::{CHECK_INTERVAL, Detection, Phase};
use super::waits::{LONGEST_SILENCE, Wait, Waits};
use crate::backend::redis::client::batch::Operation;
use crate::backend::redis::client::connection::Connection;
use crate::backend::redis::client::endpoint::Endpoint;
use crate::backend::redis::client::error::{code, no_reply, redis_error};
use crate::backend::redis::client::multiplexer::Multiplexer;
use crate::backend::redis::client::posted::Sent;
use crate::backend::redis::client::reply;
use crate::backend::redis::client::script::LuaScript;
use crate::backend::redis::client::sentinel::SentinelLocator;
use crate::backend::{Applied, Away, BackendError, BackendErrorKind, BackendResult};
use crate::background::clock::BootInstant;
use crate::background::runtime::{BackgroundRuntime, Deadline};

static MARK: LuaScript = LuaScript::new(&[include_str!("mark.lua")]);

/// With `min_replicas`, no further WAIT is sent for a request that is this old.
const PATIENCE: Duration = Duration::from_millis(500);

/// Whose writes a reply relies on.
#[derive(Clone)]
pub(crate) enum Writes {
    /// Those of the request itself.
    Own,
    /// Perhaps those of another connection: the request may only read a cached result, or find that
    /// an earlier copy of it has been applied. Since Redis 7.2, WAIT covers only the writes of its
    /// own connection, so the request is followed by one. That write's key begins with `beside`,
    /// which must have the request's hash tag.
    Any { beside: Arc<str> },
}

/// The replicas of one connection's server.
pub(crate) struct Replicas {
    need: Need,
    waits: Arc<Waits>,
}

enum Need {
    Nothing,
    /// `min_replicas` is set.
    AtLeast(usize),
    /// One replica, if there is one.
    Detected(Arc<Detection>),
}

impl Replicas {
    /// Asks a new connection's server for its replicas, unless `min_replicas` is set.
    pub(crate) async fn new(
        min_replicas: Option<usize>,
        multiplexer: &Multiplexer,
        endpoint: &Endpoint,
        sentinels: Option<SentinelLocator>,
        now: BootInstant,
    ) -> Self {
        let need = match min_replicas {
            Some(0) => Need::Nothing,
            Some(count) => Need::AtLeast(count),
            None => match Detection::new(multiplexer, endpoint.address(), sentinels, now).await {
                Some(detection) => Need::Detected(Arc::new(detection)),
                None => Need::Nothing,
            },
        };
        let waits = Waits::new();
        Self { need, waits }
    }

    pub(crate) fn unneeded() -> Self {
        Self {
            need: Need::Nothing,
            waits: Waits::new(),
        }
    }
}

impl Connection {
    /// Returns true if a grant on this connection must wait for a replica, as far as that is known.
    pub(crate) fn needs_replicas(&self) -> bool {
        match &self.state.replicas.need {
            Need::Nothing => false,
            Need::AtLeast(_) => true,
            Need::Detected(detection) => !matches!(detection.state().phase, Phase::Absent { .. }),
        }
    }

    /// Returns how long a WAIT in flight may keep the server from replying.
    pub(crate) fn silence_of_wait(&self) -> Duration {
        if self.state.multiplexer.is_blocked() {
            LONGEST_SILENCE
        } else {
            Duration::ZERO
        }
    }

    /// Returns how many replicas a WAIT behind a request that is sent `now` must ask for, or 0.
    pub(crate) fn replicas_to_wait_for(&self, now: BootInstant, runtime: &Arc<BackgroundRuntime>) -> usize {
        match &self.state.replicas.need {
            Need::Nothing => 0,
            Need::AtLeast(count) => *count,
            Need::Detected(detection) => match detection.state().phase {
                Phase::Confirming => 1,
                // A WAIT would only block the connection.
                Phase::Stalled { .. } => 0,
                Phase::Absent { .. } => {
                    if !detection.is_absent_at(now) {
                        detection.check(self, runtime);
                    }
                    0
                }
            },
        }
    }

    /// Returns true if nothing remains to be checked for a request that was `sent` then, and has
    /// its reply. `replicas` is the reply to its WAIT, if it has one.
    pub(crate) fn is_confirmed(&self, sent: BootInstant, replicas: Option<usize>) -> bool {
        match (&self.state.replicas.need, replicas) {
            (Need::Nothing, _) => true,
            (Need::AtLeast(wanted), count) => count >= Some(*wanted),
            (Need::Detected(detection), None) => detection.is_absent_at(sent),
            (Need::Detected(detection), Some(count)) => {
                let state = detection.state();
                count > 0 && state.phase == Phase::Confirming && detection.rules_out_failover(&state)
            }
        }
    }

    /// Sends the operation, and behind it what its confirmation needs.
    pub(crate) fn send_confirmed(&self, operation: Operation<'_>, writes: &Writes, deadline: &Deadline) -> Sent {
        let runtime = deadline.runtime();
        let at = self.sent_at(runtime.clock.now());
        match self.replicas_to_wait_for(at.time, runtime) {
            0 => Sent {
                at,
                ..self.send(operation, None, deadline)
            },
            replicas => self.before_wait(replicas, writes, runtime, |wait| Sent {
                connection: self.clone(),
                at,
                reply: self.state.multiplexer.queue(operation),
                wait: Some(Arc::clone(wait)),
            }),
        }
    }

    /// Requests a WAIT that covers `writes`, and follows what `queue` adds to the batch.
    pub(in crate::backend::redis::client) fn before_wait<T>(
        &self,
        replicas: usize,
        writes: &Writes,
        runtime: &BackgroundRuntime,
        queue: impl FnOnce(&Arc<Wait>) -> T,
    ) -> T {
        let state = &self.state;
        let mark = match writes {
            Writes::Own => None,
            Writes::Any { beside } => Some([MARK.keys(1).arg(format!("{beside}:mark")).with_source()]),
        };
        let output = state.replicas.waits.request(replicas, self, runtime, |wait| {
            let output = queue(wait);
            if let Some(mark) = &mark {
                // This fails while the key's slot migrates. The WAIT then covers what it can.
                drop(state.multiplexer.queue(Operation::Commands(mark)));
            }
            output
        });
        // After the request, so that its task adds the WAIT before the driver writes.
        state.multiplexer.flush();
        output
    }
}

/// Drop this if the reply needs no confirmation, as a refusal does not.
pub(crate) struct Confirmation<'a> {
    connection: &'a Connection,
    deadline: &'a Deadline,
    sent: BootInstant,
    /// The WAIT that was sent with the request.
    wait: Option<Arc<Wait>>,
}

impl<'a> Confirmation<'a> {
    pub(in crate::backend::redis::client) fn new(
        connection: &'a Connection,
        sent: BootInstant,
        wait: Option<Arc<Wait>>,
        deadline: &'a Deadline,
    ) -> Self {
        Self {
            connection,
            deadline,
            sent,
            wait,
        }
    }

    /// After an error, the master has applied the request, but a failover may undo it.
    pub(crate) async fn wait(self, writes: &Writes) -> BackendResult<()> {
        if self.wait.is_none() && self.connection.is_confirmed(self.sent, None) {
            return Ok(());
        }
        // Box the futures, which a server without replicas does not need.
        let confirmed = match &self.connection.state.replicas.need {
            Need::Nothing => Ok(()),
            Need::Detected(detection) => Box::pin(self.by_detected_replica(detection, writes)).await,
            Need::AtLeast(count) => Box::pin(self.by_at_least(*count, writes)).await,
        };
        confirmed.map_err(BackendError::in_later_step)
    }

    async fn by_at_least(mut self, wanted: usize, writes: &Writes) -> BackendResult<()> {
        loop {
            let count = match self.count_replicas(wanted, writes).await {
                // The deadline has cut the WAIT short, which is not the master's fault.
                Err(failure) if failure.away == Away::Slow => 0,
                counted => counted?,
            };
            if count >= wanted {
                return Ok(());
            }
            if self.now().since(self.sent) >= PATIENCE || self.deadline.left().is_zero() {
                let reason = format!(
                    "too few Redis replicas confirmed the request in time ({count} confirmed, `min_replicas` is \
                     {wanted}); check that the replicas are reachable"
                );
                let kind = BackendErrorKind::Unconfirmed;
                return Err(BackendError::new(kind, Away::Refusing, Applied::Unknown, reason));
            }
        }
    }

    /// Tries one WAIT. After that, follows the checks of `detection`, which block no connection,
    /// until a replica has caught up or none is needed any more.
    async fn by_detected_replica(mut self, detection: &Arc<Detection>, writes: &Writes) -> BackendResult<()> {
        let replied = self.now();
        let mut changes = detection.changes();
        let mut has_waited = false;
        let mut is_replicated = false;
        // The master's offset at the first check after the reply.
        let mut needed = None;
        loop {
            let state = *changes.borrow_and_update();
            if !has_waited && (self.wait.is_some() || state.phase == Phase::Confirming) {
                has_waited = true;
                match self.count_replicas(1, writes).await {
                    Ok(0) => detection.record_stall(self.now()),
                    Ok(_) => is_replicated = true,
                    Err(failure) if is_wait_denied(&failure) => detection.record_denial(&failure, self.now()),
                    Err(failure) => return Err(failure),
                }
                continue;
            }
            if let Some(offsets) = state.offsets
                && state.checked_at >= replied
                && offsets.replica >= Some(*needed.get_or_insert(offsets.master))
            {
                is_replicated = true;
            }
            if is_replicated && detection.rules_out_failover(&state) {
                break;
            }
            let is_outdated = self.connection.is_outdated();
            if !is_outdated && detection.is_absent_at(self.sent) {
                return Ok(());
            }
            if is_outdated || self.deadline.left().is_zero() {
                return Err(unconfirmed(state.phase));
            }
            let is_urgent = match state.phase {
                Phase::Absent { .. } => true,
                Phase::Confirming => is_replicated,
                Phase::Stalled { .. } => false,
            };
            if is_urgent || self.now().since(state.checked_at) >= CHECK_INTERVAL {
                detection.check(self.connection, self.deadline.runtime());
            }
            let _changed = self.deadline.within(CHECK_INTERVAL).limit(changes.changed()).await;
        }
        detection.record_confirmation();
        Ok(())
    }

    /// Returns how many replicas have confirmed the request, after one WAIT for `wanted`.
    async fn count_replicas(&mut self, wanted: usize, writes: &Writes) -> BackendResult<usize> {
        let connection = self.connection;
        let runtime = self.deadline.runtime();
        let wait = self.wait.take();
        let wait = wait.unwrap_or_else(|| connection.before_wait(wanted, writes, runtime, Arc::clone));
        let reply = connection.await_reply(wait.reply(), self.deadline).await?;
        match self.connection.check(reply)? {
            Value::Int(count) => Ok(usize::try_from(count).unwrap_or(0)),
            other => Err(reply::unexpected(&other)),
        }
    }

    fn now(&self) -> BootInstant {
        self.deadline.runtime().clock.now()
    }
}

/// The master has replied, so this is no outage.
fn unconfirmed(phase: Phase) -> BackendError {
    match phase {
        // Only the check is missing, which is a request like any other.
        Phase::Absent { .. } => BackendError {
            away: Away::Slow,
            ..no_reply("waiting for a reply from", Applied::Unknown)
        },
        Phase::Confirming | Phase::Stalled { .. } => BackendError::unknown(
            Away::No,
            "no Redis replica confirmed the request in time, so a failover could lose it; try again, and check the \
             replicas unless a failover is in progress",
        ),
    }
}

/// Returns true if the server, or a proxy in front of it, denies or lacks WAIT. A master that has
/// become a replica refuses it too, but must not be trusted for that.
fn is_wait_denied(failure: &BackendError) -> bool {
    let Some(error) = redis_error(failure) else {
        return false;
    };
    let is_replica = error.detail().is_some_and(|text| text.contains("cannot be used with"));
    !failure.is_away() && !is_replica && !matches!(code(error), None | Some("UNBLOCKED" | "NOAUTH"))
}
