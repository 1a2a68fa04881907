//! Releases a lock, with a conditional delete if nobody is waiting and with a script otherwise.

use std::time::Duration;

use redis::Value;

use super::client::batch::Withdrawal;
use super::client::connection::Connection;
use super::client::script::{Merge, ScriptCall};
use super::key_names::KeyNames;
use super::scripts::{RELEASE, RELEASE_HOLDER, RELEASE_WITHOUT_QUEUE, merge_releases};
use super::{RedisBackend, millis, reply, unless_forbidden};
use crate::backend::cleanup::Server;
use crate::backend::release_retries::ReleaseRetries;
use crate::backend::{AfterRelease, BackendFuture, BackendResult, BoxFuture, Claim, REPLY_TIMEOUT, Released};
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
    type Request = (Connection, Option<Withdrawal>);

    fn releases(&self) -> &ReleaseRetries {
        &self.0.releases
    }

    async fn send_release(&self, claim: &Claim, after: AfterRelease, timeout: Duration) -> BackendResult<Released> {
        let (name, deadline) = (claim.name(), self.deadline(timeout)?);
        if after != AfterRelease::Nothing {
            self.0.waiter_hints.insert(name);
        }
        // Box the script futures: they are large and rarely used.
        if claim.value.mode != LockMode::Exclusive {
            return Box::pin(self.release_shared(claim, after, &deadline)).await;
        }
        // Try a conditional delete first, which is cheaper than a script. A waiter appends a mark
        // to the lock's value, so the delete fails if someone waits, and the script below runs
        // instead.
        if after == AfterRelease::Nothing
            && !claim.is_contended
            && let Some(connection) = self.connection(name, &deadline).await?
            && let delete = connection.delete_if_equal(name, claim.value.text())
            && let Some(Ok(Value::Int(1))) = connection.run(delete, &deadline).await?.next()
        {
            return Ok(Released::Done);
        }
        if self.0.turns_for_pollers {
            self.0.waiter_hints.insert(name);
        }
        Box::pin(self.release_by_script(name, claim.value.text().as_bytes(), after, &deadline)).await
    }

    fn cancel(
        &self,
        (connection, withdrawal): Self::Request,
    ) -> Option<impl Fn(&Claim) -> BackendFuture<'static, Released>> {
        if withdrawal.is_some_and(|withdrawal| withdrawal.withdraw()) {
            return None;
        }
        Some(move |claim: &Claim| -> BoxFuture<'static, _> {
            let (name, value, after) = (claim.name(), claim.value.text(), AfterRelease::Nothing);
            let script = match claim.value.mode {
                LockMode::Exclusive => self.release_with_queue(name, value.as_bytes(), after),
                LockMode::Shared | LockMode::Permits(_) => self.release_holder(name, &value, after),
            };
            let (backend, connection) = (self.clone(), connection.clone());
            Box::pin(async move {
                let deadline = backend.deadline(REPLY_TIMEOUT)?;
                reply::released(&connection.run_script(&script, &deadline).await?)
            })
        })
    }
}

impl RedisBackend {
    async fn release_shared(&self, claim: &Claim, after: AfterRelease, deadline: &Deadline) -> BackendResult<Released> {
        let (name, topology) = (claim.name(), &self.0.topology);
        let merge = (!topology.is_sharded()).then_some(Merge::First(merge_releases));
        let script = self.release_holder(name, &claim.value.text(), after).with_merge(merge);
        match topology.run_unsplit(name, &script, None, deadline).await? {
            Some(reply) => reply::released(&reply),
            None => Box::pin(self.release_in_steps(claim, after, deadline)).await,
        }
    }

    /// Releases the lock if `value` identifies its holder. If that claim is still waiting instead,
    /// removes it from the server's wait queue.
    pub(super) async fn release_by_script(
        &self,
        name: &str,
        value: &[u8],
        after: AfterRelease,
        deadline: &Deadline,
    ) -> BackendResult<Released> {
        let topology = &self.0.topology;
        let script = self.release_with_queue(name, value, after);
        if let Some(reply) = unless_forbidden(topology.run_unsplit(name, &script, None, deadline).await)? {
            return reply::released(&reply);
        }
        let script = release_script(self.names(), name, value, after, Wake::Waiters);
        reply::released(&topology.run(name, &script, None, deadline).await?)
    }

    fn release_with_queue(&self, name: &str, value: &[u8], after: AfterRelease) -> ScriptCall {
        let names = self.names();
        let next_gap = self.0.turns_for_pollers.then(|| names.next_gap(name));
        RELEASE
            .keys(3 + usize::from(next_gap.is_some()))
            .arg((name, names.fences(name), names.waiters(name), next_gap))
            .arg((value, remaining_ms(after), names.free_channel(name)))
    }

    /// Builds the script call that releases a shared lock or a semaphore permit.
    pub(super) fn release_holder(&self, name: &str, value: &str, after: AfterRelease) -> ScriptCall {
        let channel = self.names().free_channel(name);
        let script = self.with_holders(RELEASE_HOLDER.keys(4), name);
        script.arg((value, remaining_ms(after), channel))
    }

    /// Appends the four Redis keys that the scripts for shared locks and semaphores expect.
    pub(super) fn with_holders(&self, script: ScriptCall, name: &str) -> ScriptCall {
        let names = self.names();
        script.arg((name, names.fences(name), names.waiters(name), names.holders(name)))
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
