//! Looks at a master, and tests its replicas, in the background. Only requests start these, so an
//! idle manager sends nothing.

use std::sync::Arc;

use redis::Value;
use tracing::instrument::WithSubscriber;

use super::Master;
use super::observer::Occasion;
use super::view::Event;
use super::waits::Wait;
use crate::backend::redis::client::batch::Operation;
use crate::backend::redis::client::connection::Connection;
use crate::backend::redis::client::error::{code, redis_error};
use crate::backend::redis::client::reply::unexpected;
use crate::backend::{BackendError, BackendResult, REPLY_TIMEOUT};
use crate::background::clock::BootInstant;
use crate::background::runtime::{BackgroundRuntime, Deadline};

impl Master {
    /// Starts a look, unless one is running or has begun `since` then. If the replicas are late, a
    /// test of them follows, which writes a key `beside` that name.
    pub(super) fn look(self: &Arc<Self>, since: BootInstant, beside: Option<&str>, runtime: &Arc<BackgroundRuntime>) {
        let Ok(mut looking) = Arc::clone(&self.observer.looking).try_lock_owned() else {
            return;
        };
        if *looking >= Some(since) {
            return;
        }
        let began = *looking.insert(runtime.clock.now());
        let master = Arc::clone(self);
        let beside = beside.map(str::to_owned);
        let deadline = Deadline::after(runtime, REPLY_TIMEOUT);
        let task = async move {
            let looked = master.look_now(began, &deadline).await;
            drop(looking);
            // Wake the requests that need a later look than this one.
            master.observer.view.send_modify(|_| ());
            let tested = match beside {
                Some(beside) if looked.is_ok() => master.test_replicas(&beside, &deadline).await,
                _ => looked,
            };
            // The requests that wait for this report it, if it lasts.
            if let Err(failure) = tested {
                tracing::debug!(reason = failure.reason, "could not check the Redis server");
            }
        };
        runtime.spawn(task.with_current_subscriber());
    }

    async fn look_now(&self, began: BootInstant, deadline: &Deadline) -> BackendResult<()> {
        let connection = self.main.get(deadline).await?;
        let last = self.observer.view.borrow().look.clone();
        // A new connection has looked.
        let Some(last) = last.filter(|last| last.began < began) else {
            return Ok(());
        };
        let occasion = Occasion {
            server: last.server,
            failover_epoch: connection.failover_epoch(),
            began,
            known: Some(last.report.persistence),
        };
        let connection = &connection;
        let send = |command| async move {
            let pending = connection.send(Operation::Commands(&[command]), None, deadline);
            let replies = connection.receive(pending, deadline).await?;
            Ok(replies.into_values().next().unwrap_or_default())
        };
        let looked = self.observer.look(send, occasion).await?;
        looked.map(drop).inspect_err(|_| connection.abandon())
    }

    /// Only a WAIT can tell how prompt a replica is: by itself, it acknowledges once a second.
    async fn test_replicas(&self, beside: &str, deadline: &Deadline) -> BackendResult<()> {
        let wanted = self.observer.view.borrow().replicas_to_test();
        let (Some(wanted), Ok(_testing)) = (wanted, self.observer.testing.try_lock()) else {
            return Ok(());
        };
        let connection = self.slow_connection(deadline).await?;
        let wait = self
            .waits
            .request(&connection, wanted, Some(beside), deadline.runtime(), Arc::clone);
        if self.count_replicas(&connection, &wait, deadline).await? >= wanted {
            self.observer
                .record(Some(connection.failover_epoch()), Event::TestPassed);
        }
        Ok(())
    }

    /// Returns how many replicas have confirmed a WAIT, and records if they are too few.
    pub(super) async fn count_replicas(
        &self,
        connection: &Connection,
        wait: &Wait,
        deadline: &Deadline,
    ) -> BackendResult<usize> {
        let reply = connection.await_reply(wait.reply(), deadline).await?;
        let now = deadline.runtime().clock.now();
        let min_replicas = self.observer.view.borrow().min_replicas;
        let record = |event| self.observer.record(Some(connection.failover_epoch()), event);
        match connection.check(reply).map_err(BackendError::from) {
            Ok(Value::Int(count)) => {
                let count = usize::try_from(count).unwrap_or(0);
                if count < min_replicas.unwrap_or(1) {
                    record(Event::WaitTimedOut(now));
                }
                Ok(count)
            }
            Ok(other) => Err(unexpected(&other)),
            Err(failure) if min_replicas.is_none() && is_wait_denied(&failure) => {
                record(Event::WaitDenied(now));
                Ok(0)
            }
            Err(failure) => Err(failure),
        }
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
