//! Releases a lock: by plain commands where nobody waits, else by a script.

use std::time::Duration;

use redis::{Cmd, Pipeline, Value};

use super::super::release_retries::SendRelease;
use super::super::{AfterRelease, Applied, Claim, Failure, FailureKind, Released};
use super::connection::Connection;
use super::key_names::KeyNames;
use super::quorum_member::Wake;
use super::scripts::{GRANT_NEXT, LuaScript, RELEASE, RELEASE_HOLDER, ScriptCall};
use super::{RedisBackend, millis, reply};
use crate::background::runtime::Deadline;
use crate::options::LockMode;

impl RedisBackend {
    /// Sends releases of `claim`, over whatever connection there is.
    pub(super) fn sender(self, claim: Claim) -> impl SendRelease {
        move |after, timeout| {
            let (backend, claim) = (self.clone(), claim.clone());
            Box::pin(async move { backend.send_release(&claim, after, timeout).await })
        }
    }

    async fn send_release(&self, claim: &Claim, after: AfterRelease, timeout: Duration) -> Result<Released, Failure> {
        let (name, value, deadline) = (claim.name(), claim.value.text(), self.deadline(timeout)?);
        if claim.value.mode != LockMode::Exclusive {
            let script = self.release_holder(name, &value, after);
            return match self.0.topology.run_unsplit(name, &script, None, &deadline).await? {
                Some(reply) => reply::released(&reply),
                None => Box::pin(self.release_in_steps(claim, after, &deadline)).await,
            };
        }
        // A claim that waited has others behind it, to whom a script gives the lock in the same step.
        if after == AfterRelease::Nothing
            && !claim.is_queued
            && let Some(connection) = self.connection(name, &deadline).await?
            && connection.has_plain_commands()
            && self.release_by_commands(&connection, name, &value, &deadline).await?
        {
            return Ok(Released::Done);
        }
        // Boxed, because it is large and rare.
        Box::pin(self.release_by_script(name, value.as_bytes(), after, &deadline)).await
    }

    /// Releases by plain commands. Returns false if a script must decide.
    async fn release_by_commands(
        &self,
        connection: &Connection,
        name: &str,
        value: &str,
        deadline: &Deadline,
    ) -> Result<bool, Failure> {
        let names = self.names();
        let by_script = || {
            let script = release_script(names, name, value.as_bytes(), AfterRelease::Nothing, Wake::Nobody);
            script.by_hash().clone()
        };
        let mut commands = Pipeline::with_capacity(2);
        commands.add_command(connection.delete_if_equal(name, value).unwrap_or_else(by_script));
        let mut exists = Cmd::with_capacity(3, 256);
        exists.arg(("EXISTS", names.waiters(name), names.watched(name)));
        commands.add_command(exists);
        let mut replies = connection.run_commands(&commands, deadline).await?.into_iter();
        if !matches!(replies.next(), Some(Ok(Value::Int(1)))) {
            return Ok(false);
        }
        if !matches!(replies.next(), Some(Ok(Value::Int(0)))) {
            let script = self.with_queue(&GRANT_NEXT, name).arg(("", names.free_channel(name)));
            match Box::pin(self.0.topology.run_unsplit(name, &script, None, deadline)).await {
                // The release is repeated, by the script, which does this, too.
                Err(failure) if !is_forbidden(&failure) => return Err(failure.in_later_step()),
                Ok(_) | Err(_) => {}
            }
        }
        Ok(true)
    }

    /// Releases the lock if its value is `value`. Ends the queue position of that claim, too.
    pub(super) async fn release_by_script(
        &self,
        name: &str,
        value: &[u8],
        after: AfterRelease,
        deadline: &Deadline,
    ) -> Result<Released, Failure> {
        let topology = &self.0.topology;
        if self.has_queue() {
            let script = self.release_with_queue(name, value, after);
            match topology.run_unsplit(name, &script, None, deadline).await {
                Ok(Some(reply)) => return reply::released(&reply),
                Ok(None) => {}
                Err(failure) if is_forbidden(&failure) => {}
                Err(failure) => return Err(failure),
            }
        }
        let script = release_script(self.names(), name, value, after, Wake::Waiters);
        reply::released(&topology.run(name, &script, None, deadline).await?)
    }

    pub(super) fn release_with_queue(&self, name: &str, value: &[u8], after: AfterRelease) -> ScriptCall {
        let channel = self.names().free_channel(name);
        self.with_queue(&RELEASE, name)
            .arg((value, remaining_ms(after), channel))
    }

    /// Releases a lock that others may hold, too.
    pub(super) fn release_holder(&self, name: &str, value: &str, after: AfterRelease) -> ScriptCall {
        let channel = self.names().free_channel(name);
        let script = self.with_holders(RELEASE_HOLDER.keys(4), name);
        script.arg((value, remaining_ms(after), channel))
    }

    /// The keys of a lock for the scripts that know several holders.
    pub(super) fn with_holders(&self, script: ScriptCall, name: &str) -> ScriptCall {
        let names = self.names();
        script.arg((name, names.fences(name), names.waiters(name), names.holders(name)))
    }

    /// A call of a script that uses the queue, with its keys.
    pub(super) fn with_queue(&self, script: &'static LuaScript, name: &str) -> ScriptCall {
        let names = self.names();
        script.keys(3).arg((name, names.fences(name), names.waiters(name)))
    }
}

/// Releases a lock without its queue.
pub(super) fn release_script(
    names: KeyNames<'_>,
    name: &str,
    value: &[u8],
    after: AfterRelease,
    wake: Wake,
) -> ScriptCall {
    let script = RELEASE.keys(1).arg((name, value, remaining_ms(after)));
    match wake {
        Wake::Waiters => script.arg(names.free_channel(name)),
        Wake::Nobody => script.arg(""),
    }
}

/// How long the lock stays taken, in milliseconds.
pub(super) fn remaining_ms(after: AfterRelease) -> u64 {
    match after {
        AfterRelease::Nothing => 0,
        // Rounded up, because the option promises a minimum.
        AfterRelease::TakenFor(remaining) => millis(remaining) + 1,
    }
}

/// Returns true if the script may succeed without the queue. The user may lack a permission for the queue only. In a
/// cluster, the keys of a moving slot are on two nodes.
pub(super) fn is_forbidden(failure: &Failure) -> bool {
    failure.kind == FailureKind::Permanent && failure.applied == Applied::No
}
