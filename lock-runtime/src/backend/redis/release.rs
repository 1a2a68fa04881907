//! Releases a lock, with a conditional delete if nobody is waiting and with a script otherwise.

use std::time::Duration;

use redis::{ToRedisArgs, Value};

use super::client::connection::Connection;
use super::client::script::ScriptCall;
use super::key_names::KeyNames;
use super::scripts::{RELEASE, RELEASE_WITHOUT_QUEUE, TokenArg};
use super::{RedisBackend, micros, millis, reply, unless_forbidden};
use crate::backend::cleanup::Server;
use crate::backend::release_retries::ReleaseRetries;
use crate::backend::{
    AfterRelease, BackendFuture, BackendResult, BoxFuture, Claim, POSITION_TTL, REPLY_TIMEOUT, Release, Released,
};
use crate::background::runtime::Deadline;
use crate::options::LockMode;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Wake {
    Waiters,
    /// The claim failed to win a Redlock majority. It never held the lock, so its release wakes no
    /// waiters.
    Nobody,
}

impl Server for RedisBackend {
    type Request = Connection;

    fn releases(&self) -> &ReleaseRetries {
        &self.0.releases
    }

    async fn send_release(&self, claim: &Claim, release: Release, timeout: Duration) -> BackendResult<Released> {
        let (name, deadline) = (claim.name(), self.deadline(timeout)?);
        let written = release.written.filter(|_| self.has_one_connection());
        // Try a conditional delete first, which is cheaper than a script. The delete fails if the
        // lock has a waiter, so use it only if the caller waits for the reply.
        if claim.value.mode == LockMode::Exclusive
            && release.after == AfterRelease::Nothing
            && !claim.is_contended
            && release.successor.is_none()
            && written.is_none()
            && let Some(connection) = self.connection(name, &deadline).await?
            && let delete = connection.delete_if_equal(name, claim.value.text())
            && let Some(Ok(Value::Int(1))) = connection.run(delete, &deadline).await?.next()
        {
            return Ok(Released::Done);
        }
        let mut script = self.release_with_queue(name, TokenArg(&claim.value), release.after);
        if let Some(successor) = release.successor {
            script = script
                .arg(("successor", TokenArg(&successor.value), micros(successor.waited)))
                .arg((millis(POSITION_TTL), 0, 0, successor.calls, 0))
                .arg(&self.0.subscriptions.granted_channel);
        }
        script.written = written;
        // Box the futures: they are large.
        if claim.value.mode == LockMode::Exclusive {
            let value = claim.value.text();
            return Box::pin(self.release_exclusive(name, &script, value.as_bytes(), release.after, &deadline)).await;
        }
        match Box::pin(self.0.topology.run_unsplit(name, &script, &deadline)).await? {
            Some(reply) => reply::released(&reply),
            None => Box::pin(self.release_in_steps(claim, release.after, &deadline)).await,
        }
    }

    fn cancel(&self, connection: Connection) -> Option<impl Fn(&Claim) -> BackendFuture<'static, Released>> {
        Some(move |claim: &Claim| -> BoxFuture<'static, _> {
            let script = self.release_with_queue(claim.name(), TokenArg(&claim.value), AfterRelease::Nothing);
            let (backend, connection) = (self.clone(), connection.clone());
            Box::pin(async move {
                let deadline = backend.deadline(REPLY_TIMEOUT)?;
                reply::released(&connection.run_script(&script, &deadline).await?)
            })
        })
    }
}

impl RedisBackend {
    /// Runs `script`, which releases the lock with this `value`. If that script cannot run,
    /// releases the lock without its wait queue.
    pub(super) async fn release_exclusive(
        &self,
        name: &str,
        script: &ScriptCall,
        value: &[u8],
        after: AfterRelease,
        deadline: &Deadline,
    ) -> BackendResult<Released> {
        let topology = &self.0.topology;
        if let Some(reply) = unless_forbidden(topology.run_unsplit(name, script, deadline).await)? {
            return reply::released(&reply);
        }
        let script = release_script(self.names(), name, value, after, Wake::Waiters);
        reply::released(&topology.run(name, &script, deadline).await?)
    }

    /// Builds a call of `release.lua`, to which the caller may append the argument `kind`.
    pub(super) fn release_with_queue(&self, name: &str, value: impl ToRedisArgs, after: AfterRelease) -> ScriptCall {
        let next_gap = self.0.turns_for_pollers.then(|| self.names().next_gap(name));
        self.release_with_key(name, next_gap, value, after)
    }

    pub(super) fn release_with_key(
        &self,
        name: &str,
        last_key: Option<String>,
        value: impl ToRedisArgs,
        after: AfterRelease,
    ) -> ScriptCall {
        let names = self.names();
        RELEASE
            .keys(4 + usize::from(last_key.is_some()))
            .arg((self.lock_keys(name), names.fences(name), last_key))
            .arg((value, remaining_ms(after)))
    }
}

/// Builds a script call that releases a lock without granting it to a waiter.
pub(super) fn release_script(
    names: KeyNames<'_>,
    name: &str,
    value: &[u8],
    after: AfterRelease,
    wake: Wake,
) -> ScriptCall {
    let script = RELEASE_WITHOUT_QUEUE.keys(1).arg((name, value, remaining_ms(after)));
    match wake {
        Wake::Waiters => script.arg(names.free_channel(name)),
        Wake::Nobody => script.arg(""),
    }
}

/// How long the lock remains held after the release, in milliseconds.
pub(super) fn remaining_ms(after: AfterRelease) -> u64 {
    match after {
        AfterRelease::Nothing => 0,
        // Add 1 ms to round up, because the lock must stay held for at least `hold_at_least`.
        AfterRelease::TakenFor(remaining) => millis(remaining) + 1,
    }
}
