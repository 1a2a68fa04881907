//! Releases a lock. Concurrent releases that probably meet no waiter share one script call.

use std::sync::Arc;
use std::time::Duration;

use redis::{ToRedisArgs, Value};
use tokio::sync::Notify;

use super::client::batch::Operation;
use super::client::connection::Connection;
use super::client::script::ScriptCall;
use super::key_names::KeyNames;
use super::scripts::{RELEASE, RELEASE_BATCH, RELEASE_WITHOUT_QUEUE};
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

    async fn send_release(&self, claim: &Claim, mut release: Release, timeout: Duration) -> BackendResult<Released> {
        let deadline = self.deadline(timeout)?;
        if !self.has_one_connection() {
            release.written = None;
        }
        // The batch only deletes a lock without the waiters flag. But a claim that has waited may
        // have waiters behind it that have set no flag. A reply of -1 says to repeat it alone.
        if claim.value.mode == LockMode::Exclusive
            && release.after == AfterRelease::Nothing
            && !claim.is_contended
            && release.successor.is_none()
            && let Some(connection) = self.connection(claim.name(), &deadline).await?
            && let Some(reply @ Value::Int(0..)) = self
                .release_in_batch(&connection, claim, release.written.clone(), &deadline)
                .await?
        {
            return reply::released(&reply);
        }
        // Box the future: it is large.
        Box::pin(self.release_alone(claim, release, &deadline)).await
    }

    fn cancel(&self, connection: Connection) -> Option<impl Fn(&Claim) -> BackendFuture<'static, Released>> {
        Some(move |claim: &Claim| -> BoxFuture<'static, _> {
            let script = self.release_with_queue(claim.name(), claim.value.text(), AfterRelease::Nothing);
            let backend = self.clone();
            let connection = connection.clone();
            Box::pin(async move {
                let deadline = backend.deadline(REPLY_TIMEOUT)?;
                reply::released(&connection.run_script(&script, &deadline).await?)
            })
        })
    }
}

impl RedisBackend {
    async fn release_alone(&self, claim: &Claim, release: Release, deadline: &Deadline) -> BackendResult<Released> {
        let name = claim.name();
        let value = claim.value.text();
        let mut script = self.release_with_queue(name, &value, release.after);
        if let Some(successor) = release.successor {
            script = script
                .arg(("successor", successor.value.text(), micros(successor.waited)))
                .arg((millis(POSITION_TTL), 0, 0, successor.calls, 0))
                .arg(&self.0.subscriptions.granted_channel);
        }
        script.written = release.written;
        if claim.value.mode == LockMode::Exclusive {
            return self
                .release_exclusive(name, &script, value.as_bytes(), release.after, deadline)
                .await;
        }
        match self.0.topology.run_unsplit(name, &script, deadline).await? {
            Some(reply) => reply::released(&reply),
            // Box the future: only a slot migration needs it.
            None => Box::pin(self.release_in_steps(claim, release.after, deadline)).await,
        }
    }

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

    /// Returns `None` for an error reply.
    async fn release_in_batch(
        &self,
        connection: &Connection,
        claim: &Claim,
        written: Option<Arc<Notify>>,
        deadline: &Deadline,
    ) -> BackendResult<Option<Value>> {
        let (name, waiters, holders) = self.lock_keys(claim.name());
        let next_gap = self.next_gap(claim.name());
        let keys = [name, &waiters, &holders, next_gap.as_deref().unwrap_or_default()];
        let operation = Operation::Merged {
            script: &RELEASE_BATCH,
            keys: &keys[..3 + usize::from(next_gap.is_some())],
            last_key: &self.fence_stream(name),
            argument: &claim.value.text(),
        };
        let mut replies = connection.run(operation, written, deadline).await?;
        Ok(replies.next().and_then(Result::ok))
    }

    fn next_gap(&self, name: &str) -> Option<String> {
        self.0.turns_for_pollers.then(|| self.names().next_gap(name))
    }

    /// Builds a call of `release.lua`, to which the caller may append the argument `kind`.
    pub(super) fn release_with_queue(&self, name: &str, value: impl ToRedisArgs, after: AfterRelease) -> ScriptCall {
        self.release_with_key(name, self.next_gap(name), value, after)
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
