//! Acquires a lock, with plain commands if nobody is waiting and with a script otherwise.

use std::time::Duration;

use redis::{ToRedisArgs, Value, cmd};

use super::client::batch::{Operation, Withdrawal, command};
use super::client::connection::{CommandError, Connection};
use super::client::replication::ReplicaConfirmation;
use super::client::script::{Merge, ScriptCall};
use super::client::topology::unsplit;
use super::release::{Wake, release_script};
use super::scripts::{ACQUIRE, ACQUIRE_OR_WAIT, ACQUIRE_SHARED_OR_MULTI, NEXT_FENCE, TokenArg, merge_acquires};
use super::{RedisBackend, millis, reply, unless_forbidden};
use crate::backend::backlog::Sheddable;
use crate::backend::cleanup::{self, AcquireGuard};
use crate::backend::{
    AcquireRequest, Acquired, AfterRelease, Applied, BackendError, BackendResult, Claim, Fences, QueueRequest,
};
use crate::background::latency::STALL_TIMEOUT;
use crate::background::runtime::Deadline;
use crate::holder::is_shared;
use crate::options::LockMode;

/// The shortest and the longest time for which a released lock stays reserved for the next waiter.
const RESERVATION: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(3));
/// Claims with more keys than this are not merged into one script call with other claims. The
/// script would block the server for too long.
const MAX_MERGED_KEYS: usize = 4;

type InFlight = cleanup::InFlight<(Connection, Option<Withdrawal>)>;

impl RedisBackend {
    /// Requests the lock. Releases it in the background if the outcome is unknown or the future is
    /// dropped.
    pub(super) async fn acquire(
        &self,
        claim: &Claim,
        request: &AcquireRequest,
        timeout: Duration,
    ) -> BackendResult<Acquired> {
        let deadline = self.deadline(timeout)?;
        let mut guard = AcquireGuard::new(self, claim, request);
        let reply = self.request_lock(claim, request, &deadline, &mut guard.in_flight).await;
        guard.finish(reply)
    }

    async fn request_lock(
        &self,
        claim: &Claim,
        request: &AcquireRequest,
        deadline: &Deadline,
        in_flight: &mut InFlight,
    ) -> BackendResult<Acquired> {
        // A multi-key acquire may be split into steps, which it sends with a zero `grant_ttl`. Such
        // a step uses `acquire_shared_or_multi` even if it has only one key, because that script
        // orders claims the same way in all wait queues.
        let is_step = request.queue.is_some_and(|queue| queue.grant_ttl.is_zero());
        // Box the script futures: they are large and rarely used.
        if is_step || !claim.is_plain() {
            return Box::pin(self.acquire_shared_or_multi(claim, *request, deadline, in_flight)).await;
        }
        let mut may_hold_lock = false;
        let decided = match request.queue {
            Some(queue) => Box::pin(self.acquire_or_wait(claim, *request, queue, deadline, in_flight)).await?,
            None if self.0.waiter_hints.remove(claim.name()) => {
                match Box::pin(self.acquire_shared_or_multi(claim, *request, deadline, in_flight)).await {
                    Err(failure) if failure.applied == Applied::No => None,
                    Ok(busy @ Acquired::Busy(_)) => {
                        self.0.waiter_hints.insert(claim.name());
                        Some(busy)
                    }
                    reply => Some(reply?),
                }
            }
            None => {
                let connection = self.connection(claim.name(), deadline).await?;
                match connection.filter(Connection::has_native_commands) {
                    Some(connection) => {
                        let withdrawal = connection.withdrawal();
                        *in_flight = InFlight::Request((connection.clone(), withdrawal.clone()));
                        self.acquire_by_commands(
                            (&connection, withdrawal),
                            claim,
                            request,
                            deadline,
                            &mut may_hold_lock,
                        )
                        .await?
                    }
                    None => None,
                }
            }
        };
        if let Some(acquired) = decided {
            return Ok(acquired);
        }
        // Nothing above has decided the acquire, so fall back to `acquire.lua`. It needs the fewest
        // permissions, and works on every server and during slot migration. Set `Lost` first: if
        // this future is dropped, the script may still be on its way, and the cleanup's release may
        // overtake it.
        *in_flight = InFlight::Lost;
        match Box::pin(self.acquire_by_script(claim, *request, deadline)).await {
            Err(failure) if may_hold_lock => Err(failure.in_later_step()),
            acquired => acquired,
        }
    }

    /// Runs an acquire script, and records the request in `in_flight`. Returns `None` and changes
    /// nothing on the server if the keys are on different nodes.
    async fn run_acquire(
        &self,
        claim: &Claim,
        mut script: ScriptCall,
        deadline: &Deadline,
        in_flight: &mut InFlight,
    ) -> BackendResult<Option<Value>> {
        let (topology, confirmation) = (&self.0.topology, self.confirmation(claim));
        if topology.is_cluster() || confirmation.is_some() {
            *in_flight = InFlight::Lost;
            return topology
                .run_unsplit(claim.name(), &script, confirmation.as_ref(), deadline)
                .await;
        }
        let connection = topology.connection(claim.name(), deadline).await?;
        script.withdrawal = connection.withdrawal();
        *in_flight = InFlight::Request((connection.clone(), script.withdrawal.clone()));
        unsplit(connection.run_script(&script, deadline).await)
    }

    /// Returns the connection for plain commands, or `None` if the caller must use a script,
    /// because only a script call handles these cases:
    ///
    /// - `min_replicas` is set, so the request must wait for replicas.
    /// - A cluster node is unreachable, so the request must find the node that replaces it.
    pub(super) async fn connection(&self, name: &str, deadline: &Deadline) -> BackendResult<Option<Connection>> {
        if self.0.min_replicas > 0 {
            return Ok(None);
        }
        match self.0.topology.connection(name, deadline).await {
            Ok(connection) => Ok(Some(connection)),
            Err(_) if self.0.topology.is_cluster() => Ok(None),
            Err(failure) => Err(failure),
        }
    }

    /// Tries to acquire with SET. Returns `None` if the caller must fall back to a script. In that
    /// case, `may_hold_lock` says whether the SET may have succeeded.
    async fn acquire_by_commands(
        &self,
        (connection, withdrawal): (&Connection, Option<Withdrawal>),
        claim: &Claim,
        request: &AcquireRequest,
        deadline: &Deadline,
        may_hold_lock: &mut bool,
    ) -> BackendResult<Option<Acquired>> {
        let (name, ttl) = (claim.name(), request.ttl);
        let acquire = || Operation::SetNx {
            set: command(("SET", name, TokenArg(&claim.value), "NX", "GET", "PX", millis(ttl))),
            stream: self.fence_stream(name),
            withdrawal,
        };
        let mut replies = connection.run(acquire(), deadline).await?;
        let refusal = match (replies.next(), replies.next()) {
            (Some(Ok(Value::Nil)), Some(Ok(fence @ Value::Int(_)))) => {
                return Ok(Some(Acquired::granted(Fences::one(reply::fence(&fence)?))));
            }
            (Some(Ok(Value::BulkString(holder))), _)
                if reply::without_mark(&holder) != claim.value.text().as_bytes() =>
            {
                Box::pin(self.read_refusal(connection, name, request, holder, replies.next(), deadline))
            }
            (set, _) => {
                *may_hold_lock = !matches!(set, Some(Err(_)));
                return Ok(None);
            }
        };
        refusal.await
    }

    /// Builds the `Busy` reply after a SET found the lock held by `holder`. Returns `None` if the
    /// caller must fall back to a script.
    async fn read_refusal(
        &self,
        connection: &Connection,
        name: &str,
        request: &AcquireRequest,
        holder: Vec<u8>,
        pttl: Option<Result<Value, CommandError>>,
        deadline: &Deadline,
    ) -> BackendResult<Option<Acquired>> {
        if is_shared(&holder) || reply::without_mark(&holder) != holder {
            self.0.waiter_hints.insert(name);
        }
        if is_shared(&holder) {
            // A call that goes on to wait learns the holder when it joins the wait queue. Asking
            // for it first would let readers overtake the call for another round trip.
            if request.max_wait > 2 * deadline.runtime().latency.at_least(STALL_TIMEOUT.0) {
                return Ok(Some(Acquired::Busy(None)));
            }
            // A shared lock's value may name a holder that has already left, so look up the oldest
            // current holder.
            let oldest = Box::pin(self.read_lock(name, None, deadline)).await?;
            return Ok(Some(Acquired::Busy(oldest.map(|held| held.lock))));
        }
        let pttl = match pttl {
            Some(pttl) => pttl,
            None => connection.run_command(cmd("PTTL").arg(name), deadline).await,
        };
        let pttl = match pttl {
            // The key has moved to another node. Fall back to the script, which follows redirects.
            Err(CommandError::Moved(_) | CommandError::Ask(_)) => return Ok(None),
            pttl => pttl?,
        };
        let holder = reply::stored(&Value::Array(vec![Value::BulkString(holder), pttl]))?;
        Ok(Some(Acquired::Busy(holder)))
    }

    async fn acquire_by_script(
        &self,
        claim: &Claim,
        request: AcquireRequest,
        deadline: &Deadline,
    ) -> BackendResult<Acquired> {
        let (name, names, topology, count) = (claim.name(), self.names(), &self.0.topology, request.fences());
        let (value, confirmation) = (claim.value.text(), self.confirmation(claim));
        let options = (&value, millis(request.ttl), count);
        let (confirmation, fences) = (confirmation.as_ref(), || names.fences(name));
        let script = ACQUIRE.keys(2).arg(name).arg(fences()).arg(options);
        let script = script.with_sheddable(Sheddable::new(name.as_bytes(), deadline));
        let reply = match topology.run_unsplit(name, &script, confirmation, deadline).await? {
            Some(reply) => reply,
            // The slot is migrating, and the lock and the fencing token stream are on different
            // nodes. Acquire the lock first and generate the token afterwards, so that the token is
            // larger than the previous holder's.
            None => {
                let script = ACQUIRE.keys(1).arg(name).arg(options);
                topology.run(name, &script, confirmation, deadline).await?
            }
        };
        if let Some(acquired) = reply::acquired(&reply, count)? {
            return Ok(acquired);
        }
        let script = NEXT_FENCE.keys(2).arg(fences()).arg(fences()).arg(count);
        let fence = topology.run(name, &script, None, deadline).await;
        let first = reply::fence(&fence.map_err(BackendError::in_later_step)?)?;
        Ok(Acquired::granted(Fences { first, count }))
    }

    /// Acquires the lock or joins its wait queue. Returns `None` if the wait queue cannot be used.
    async fn acquire_or_wait(
        &self,
        claim: &Claim,
        request: AcquireRequest,
        queue: QueueRequest,
        deadline: &Deadline,
        in_flight: &mut InFlight,
    ) -> BackendResult<Option<Acquired>> {
        // With `min_replicas`, set `granted_fences` to 0. The previous holder's release then only
        // reserves the lock, and this waiter must acquire it itself. The release script cannot
        // grant the lock, because a grant needs the replicas' confirmation, and a script cannot
        // wait for that.
        let (keep, granted_fences) = match self.0.min_replicas {
            0 => (queue.grant_ttl, queue.fences),
            _ => (reservation(queue), 0),
        };
        let script = self.with_holders(ACQUIRE_OR_WAIT.keys(4), claim.name());
        let script = script.arg(claim_args(claim, request));
        let script = self.with_waiter(script, queue, keep).arg(granted_fences);
        let reply = unless_forbidden(self.run_acquire(claim, script, deadline, in_flight).await)?;
        reply
            .map(|reply| parse_acquired(&reply, queue.fences, true))
            .transpose()
    }

    /// Acquires a shared lock, a semaphore permit, or several locks in one slot.
    async fn acquire_shared_or_multi(
        &self,
        claim: &Claim,
        request: AcquireRequest,
        deadline: &Deadline,
        in_flight: &mut InFlight,
    ) -> BackendResult<Acquired> {
        let keys = claim.keys.all();
        let mut script = ACQUIRE_SHARED_OR_MULTI.keys(4 * keys.len());
        for key in keys {
            script = self.with_holders(script, key.name());
        }
        script = script.arg(claim_args(claim, request));
        if let Some(queue) = request.queue {
            let channels = keys.iter().map(|key| self.names().free_channel(key.name()));
            script = self.with_waiter(script, queue, reservation(queue)).args(channels);
        } else {
            let is_merged = keys.len() <= MAX_MERGED_KEYS && !self.0.topology.is_sharded();
            script = script
                .with_sheddable(Sheddable::new(claim.name().as_bytes(), deadline))
                .with_merge(is_merged.then_some(Merge::InOrder(merge_acquires)));
        }
        let Some(reply) = self.run_acquire(claim, script, deadline, in_flight).await? else {
            return Err(BackendError::transient(
                "the lock's slot is migrating to another cluster node; retry later",
            ));
        };
        parse_acquired(&reply, request.fences(), request.queue.is_some())
    }

    /// Appends the fields of a wait queue entry. `keep` is the ttl that the lock gets when a
    /// release grants it to this waiter or reserves it for this waiter.
    fn with_waiter(&self, script: ScriptCall, queue: QueueRequest, keep: Duration) -> ScriptCall {
        let channel = &self.0.subscriptions.granted_channel;
        let ttls = (millis(keep), millis(queue.position_ttl));
        script.arg((ttls, channel, queue.request_number, queue.calls))
    }

    /// Returns the settings for waiting until replicas have confirmed an acquire, or `None` if
    /// `min_replicas` is 0. The claim must be for a single lock.
    fn confirmation(&self, claim: &Claim) -> Option<ReplicaConfirmation> {
        (self.0.min_replicas > 0).then(|| {
            let (name, value, after) = (claim.name(), claim.value.text(), AfterRelease::Nothing);
            let undo = match claim.value.mode {
                LockMode::Exclusive => release_script(self.names(), name, value.as_bytes(), after, Wake::Waiters),
                LockMode::Shared | LockMode::Permits(_) => self.release_holder(name, &value, after),
            };
            ReplicaConfirmation {
                replicas: self.0.min_replicas,
                has_written: |reply| matches!(reply::acquired(reply, 1), Ok(None | Some(Acquired::Granted { .. }))),
                undo,
            }
        })
    }
}

/// Parses the reply of a script that uses the wait queue. If the claim `waits`, a refusal means
/// that it is now in that queue.
fn parse_acquired(reply: &Value, fences: u64, waits: bool) -> BackendResult<Acquired> {
    match reply::acquired(reply, fences)? {
        Some(Acquired::Busy(holder)) if waits => Ok(Acquired::Queued(holder)),
        Some(acquired) => Ok(acquired),
        None => Err(reply::unexpected(reply)),
    }
}

/// The first arguments of every script that uses the wait queue.
fn claim_args(claim: &Claim, request: AcquireRequest) -> impl ToRedisArgs {
    // Use `telemetry::millis`, which rounds down, because the `millis` below returns at least 1.
    // The server orders claims by `now - waited_ms`, so rounding up could place this claim ahead of
    // a waiter that arrived earlier.
    let waited_ms = crate::telemetry::millis(request.waited);
    (TokenArg(&claim.value), millis(request.ttl), request.fences(), waited_ms)
}

fn reservation(queue: QueueRequest) -> Duration {
    (RESERVATION.0 + queue.latency * 2).min(RESERVATION.1)
}
