//! The connections to one server: one on the background runtime, and one on each tokio runtime that acquires locks.
//!
//! A request over the background runtime costs two changes of threads in each direction, about as much time as the request
//! itself. A connection that runs on the caller's runtime costs none. No caller waits for such a connection to open: until
//! it is there, and whenever it breaks, requests use the one on the background runtime.
//!
//! A connection without replies is dead, or its server is slow. A new connection tells which: if that one gets a reply first, the requests
//! on the old one fail, and their callers repeat them. Otherwise the old one stays.
//!
//! The `ConnectionManager` of the `redis` crate is not used: it does not reconnect after timeouts, and while a server
//! is down its commands wait up to 9.4 s for a new connection, whatever response timeout is set (measured with redis
//! 1.8.1).

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::join;
use redis::cmd;
use tokio::runtime::{self, Handle};
use tokio::sync::{Notify, OwnedMutexGuard, watch};
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;
use tracing::instrument::WithSubscriber;

use super::batch::Operation;
use super::connection::Connection;
use super::endpoint::{Endpoint, Opened, ServerLocator};
use super::error::no_reply;
use super::server_version::PlainCommands;
use super::url;
use crate::backend::{Applied, BackendError, BackendResult, BoxFuture, REPLY_TIMEOUT, runtime_ended};
use crate::background::clock::BootInstant;
use crate::background::latency::{STALL_GRACE, STALL_TIMEOUT};
use crate::background::runtime::{BackgroundRuntime, Deadline, RuntimeRef};
use crate::mutex::Mutex;

/// The timeout for the first requests on a new connection.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);
/// A connection that is younger is not replaced when its server is unavailable: a new one would lead to the same
/// server.
const MIN_CONNECTION_AGE: Duration = Duration::from_millis(250);
/// How long a runtime gets no new connection after one could not be opened or did not reply. Its thread may be blocked.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// When so many runtimes are known, those without a connection are forgotten: they may have ended.
const SWEEP_THRESHOLD: usize = 64;

#[derive(Clone)]
pub(crate) struct Connections(Arc<ConnectionsShared>);

pub(crate) struct ConnectionsShared {
    locator: Arc<dyn ServerLocator>,
    /// Counts failovers. `None`: the server cannot change.
    failover_epoch: Option<watch::Receiver<u64>>,
    /// Incremented when a connection replaces another one: the server may have lost its data in between.
    data_loss_epoch: Arc<watch::Sender<u64>>,
    background: RuntimeRef,
    /// The connection on the background runtime. A std mutex, held for a clone.
    current: Mutex<Option<Connection>>,
    /// Notified when a stalled connection gets a reply.
    pub(crate) recovered: Notify,
    /// True after the first connection.
    was_connected: AtomicBool,
    /// Locked while connecting, so that many callers open one connection. A tokio mutex, because it is held across
    /// awaits.
    connecting: Arc<tokio::sync::Mutex<()>>,
    /// Why the last attempt to connect failed. A caller that times out while connecting reports it. A std mutex, held
    /// for a copy.
    last_error: Mutex<Option<String>>,
    /// The other runtimes that have sent a request. `None`: they get no connections of their own. A std mutex, held for a map
    /// operation.
    callers: Mutex<Option<HashMap<runtime::Id, CallerRuntime>>>,
}

/// A tokio runtime that has sent a request.
struct CallerRuntime {
    connection: Option<Connection>,
    /// True after the first connection.
    was_connected: bool,
    /// The number of requests that open no connection: a runtime may make only one call, which takes up to four.
    first_requests: u8,
    /// The next connection is opened at the first request after this time. `NEVER`: one is being opened, or the runtime has
    /// no I/O.
    open_after: BootInstant,
}

impl Connections {
    /// Opens nothing yet. `per_runtime`: callers' runtimes get connections of their own.
    pub(crate) fn new(
        locator: Arc<dyn ServerLocator>,
        data_loss_epoch: Arc<watch::Sender<u64>>,
        background: RuntimeRef,
        per_runtime: bool,
    ) -> Self {
        Self(Arc::new(ConnectionsShared {
            failover_epoch: locator.failover_epoch(),
            locator,
            data_loss_epoch,
            background,
            current: Mutex::new(None),
            recovered: Notify::new(),
            was_connected: AtomicBool::new(false),
            connecting: Arc::default(),
            last_error: Mutex::default(),
            callers: Mutex::new(per_runtime.then(HashMap::new)),
        }))
    }

    /// Returns the connection of the current runtime, or else the one on the background runtime, which is opened if there
    /// is none. Waits for that only briefly, because the caller may find another server.
    ///
    /// Cancel safe: a connection that is being opened is kept for the next caller.
    pub(crate) async fn get(&self, deadline: &Deadline) -> BackendResult<Connection> {
        match self
            .of_caller(deadline.runtime())
            .or_else(|| self.0.current_connection())
        {
            Some(connection) => Ok(connection),
            None => Box::pin(self.open(&deadline.within(STALL_TIMEOUT.1))).await,
        }
    }

    /// Returns the connection on the background runtime, and waits for it until the deadline. Cancel safe.
    pub(crate) async fn open(&self, deadline: &Deadline) -> BackendResult<Connection> {
        match deadline.limit(ConnectionsShared::connect(&self.0)).await {
            Ok(connected) => connected,
            Err(_) => Err(self.0.connect_timeout()),
        }
    }

    /// The connection of the current runtime. If there is none, the fifth request of a runtime opens one for later requests.
    fn of_caller(&self, background: &BackgroundRuntime) -> Option<Connection> {
        let caller = Handle::try_current().ok()?;
        if caller.id() == background.handle().id() {
            return None;
        }
        let mut guard = self.0.callers.lock();
        let callers = guard.as_mut()?;
        let now = || background.clock.now();
        let Some(runtime) = callers.get_mut(&caller.id()) else {
            if callers.len() >= SWEEP_THRESHOLD {
                // There is no message when a runtime ends. One that still runs is recorded again.
                callers.retain(|_, runtime| runtime.connection.as_ref().is_some_and(Connection::is_open));
            }
            let runtime = CallerRuntime {
                connection: None,
                was_connected: false,
                first_requests: 3,
                open_after: now(),
            };
            callers.insert(caller.id(), runtime);
            return None;
        };
        if let Some(connection) = &runtime.connection
            && connection.state.failover_epoch == self.0.epoch()
        {
            return (!connection.is_stalled()).then(|| connection.clone());
        }
        if runtime.first_requests > 0 || now() < runtime.open_after {
            runtime.first_requests = runtime.first_requests.saturating_sub(1);
            return None;
        }
        runtime.open_after = BootInstant::NEVER;
        let previous = runtime.connection.take();
        drop(guard);
        drop(previous);
        background.spawn(ConnectionsShared::open_on_caller_runtime(Arc::clone(&self.0), caller));
        None
    }

    /// Closes the connections on the callers' runtimes. No new ones are opened.
    pub(crate) fn close(&self) {
        let callers = self.0.callers.lock().take();
        drop(callers);
    }
}

impl ConnectionsShared {
    /// The connection on the background runtime, unless it is stalled, or there was a failover since it was opened.
    fn current_connection(&self) -> Option<Connection> {
        let connection = self.current.lock().clone()?;
        (connection.state.failover_epoch == self.epoch() && !connection.is_stalled()).then_some(connection)
    }

    fn epoch(&self) -> u64 {
        self.failover_epoch.as_ref().map_or(0, |epoch| *epoch.borrow())
    }

    async fn connect(this: &Arc<Self>) -> BackendResult<Connection> {
        let guard = Arc::clone(&this.connecting).lock_owned().await;
        if let Some(connection) = this.current_connection() {
            return Ok(connection);
        }
        let background = this.background.get().ok_or_else(runtime_ended)?;
        let connecting = background.spawn(Self::connect_and_keep(Arc::clone(this), guard).with_current_subscriber());
        match connecting.await {
            Ok(result) => result,
            Err(_) => Err(no_reply("connecting to", Applied::No)),
        }
    }

    async fn connect_and_keep(self: Arc<Self>, _connecting: OwnedMutexGuard<()>) -> BackendResult<Connection> {
        // Read before the endpoint, so that a failover in between is noticed.
        let failover_epoch = self.epoch();
        let open = async {
            let endpoint = self.locator.endpoint().await.map_err(url::explain_missing_server)?;
            let opened = async {
                self.check_server(&endpoint, endpoint.open().await?, failover_epoch)
                    .await
            };
            opened
                .await
                .map_err(|failure| url::explain_connect_failure(failure, &endpoint))
        };
        // Both branches are cancel safe.
        let result = tokio::select! {
            biased;
            connection = self.after_recovery(|| self.current_connection()) => return Ok(connection),
            result = open => result,
        };
        let last_error = result
            .as_ref()
            .err()
            .map(|failure: &BackendError| failure.reason.clone());
        *self.last_error.lock() = last_error;
        let connection = result?;
        *self.current.lock() = Some(connection.clone());
        if self.was_connected.swap(true, Ordering::Relaxed) {
            self.data_loss_epoch.send_modify(|count| *count += 1);
        }
        Ok(connection)
    }

    /// Waits until `check` returns something. It is called again whenever a stalled connection gets a reply. Cancel safe.
    async fn after_recovery<T>(&self, check: impl Fn() -> Option<T>) -> T {
        loop {
            let recovered = self.recovered.notified();
            match check() {
                Some(found) => return found,
                None => recovered.await,
            }
        }
    }

    /// Ends the requests of a stalled connection, and replaces it, unless it gets a reply first.
    /// Boxed, because its request on another connection may call it again.
    pub(crate) fn replace_unless_slow(self: Arc<Self>, stalled: Connection) -> BoxFuture<'static, ()> {
        let progress = stalled.progress();
        Box::pin(async move {
            let failed_over = async {
                match self.failover_epoch.clone() {
                    Some(mut epoch) => drop(epoch.wait_for(|epoch| *epoch != stalled.state.failover_epoch).await),
                    None => self.locator.superseded().await,
                }
            };
            // All branches are cancel safe.
            tokio::select! {
                biased;
                () = self.after_recovery(|| (!stalled.is_stalled()).then_some(())) => return,
                () = failed_over => {}
                () = self.until_another_replies(&stalled) => {
                    // The server still works on requests that have timed out. A new connection would lose the releases among them.
                    if stalled.progress() != progress {
                        return stalled.recover();
                    }
                }
            }
            stalled.state.dead.cancel();
            self.discard(&stalled, true);
        })
    }

    /// Also ends when no request waits on the stalled connection any more.
    async fn until_another_replies(self: &Arc<Self>, stalled: &Connection) {
        let stalled_at = self.now();
        while stalled.has_requests() {
            let replies = async {
                let connection = Self::connect(self).await.ok()?;
                if connection.state.opened_at < stalled_at {
                    let deadline = Deadline::after(&self.background.get()?, REPLY_TIMEOUT);
                    // Every user may send HELLO, and the error of an old server is a reply, too.
                    drop(connection.run(Operation::Command(cmd("HELLO")), &deadline).await.ok()?);
                }
                Some(())
            };
            if replies.await.is_some() {
                return sleep(STALL_GRACE).await;
            }
            sleep(MIN_CONNECTION_AGE).await;
        }
    }

    fn connect_timeout(&self) -> BackendError {
        let failure = no_reply("connecting to", Applied::NotSent);
        let last_error = self.last_error.lock().clone();
        BackendError {
            reason: last_error.unwrap_or(failure.reason),
            ..failure
        }
    }

    async fn open_on_caller_runtime(self: Arc<Self>, caller: Handle) {
        let failover_epoch = self.epoch();
        let (connection, open_after) = match timeout(REPLY_TIMEOUT, self.open_on(&caller, failover_epoch)).await {
            Ok(Ok(connection)) => (Some(connection), self.now()),
            Ok(Err(OpenError::NoIo)) => (None, BootInstant::NEVER),
            Ok(Err(OpenError::Failed)) | Err(_) => (None, self.now().plus(RETRY_DELAY)),
        };
        let mut callers = self.callers.lock();
        let Some(runtime) = callers.as_mut().and_then(|callers| callers.get_mut(&caller.id())) else {
            return;
        };
        let replaces_another = connection.is_some() && std::mem::replace(&mut runtime.was_connected, true);
        (runtime.connection, runtime.open_after) = (connection, open_after);
        drop(callers);
        if replaces_another {
            self.data_loss_epoch.send_modify(|count| *count += 1);
        }
    }

    async fn open_on(self: &Arc<Self>, caller: &Handle, failover_epoch: u64) -> Result<Connection, OpenError> {
        let endpoint = self.locator.endpoint().await.map_err(|_| OpenError::Failed)?;
        // Not on the caller's runtime, because the user's function may need another one.
        let login = endpoint.login().await.map_err(|_| OpenError::Failed)?;
        let opening = endpoint.clone();
        // Has no timeout of its own. The handle ends the task when this future is dropped.
        let connecting =
            AbortOnDropHandle::new(caller.spawn(async move { opening.open_multiplexed(&login, None).await }));
        let opened = match connecting.await {
            Ok(Ok(opened)) => opened,
            Ok(Err(failure)) => {
                tracing::debug!(
                    reason = failure.reason,
                    "no connection on the caller's runtime; its requests use the background thread"
                );
                return Err(OpenError::Failed);
            }
            // Tokio panicked in the task.
            Err(error) if error.is_panic() => return Err(OpenError::NoIo),
            Err(_) => return Err(OpenError::Failed),
        };
        let checked = self.check_server(&endpoint, opened, failover_epoch).await;
        checked.map_err(|_| OpenError::Failed)
    }

    /// Checks the server of a new connection, and asks which commands it has, in one round trip.
    async fn check_server(
        self: &Arc<Self>,
        endpoint: &Endpoint,
        opened: Opened,
        failover_epoch: u64,
    ) -> BackendResult<Connection> {
        let (mut one, mut other) = (opened.connection.clone(), opened.connection.clone());
        let (checked, plain_commands) = join(
            timeout(CHECK_TIMEOUT, self.locator.check_server(endpoint, &mut one)),
            timeout(CHECK_TIMEOUT, PlainCommands::of(&mut other)),
        )
        .await;
        match checked {
            // Without a reply, scripts do what the plain commands do.
            Ok(Ok(())) => Ok(Connection::new(
                opened,
                plain_commands.unwrap_or_default(),
                self,
                failover_epoch,
            )),
            // No operation was sent on this connection yet.
            Ok(Err(failure)) => Err(BackendError {
                applied: Applied::No,
                ..failure
            }),
            Err(_) => Err(no_reply("waiting for the first reply from", Applied::No)),
        }
    }

    pub(crate) fn now(&self) -> BootInstant {
        self.background
            .get()
            .map_or(BootInstant::NEVER, |background| background.clock.now())
    }

    /// Replaces a connection that is broken or does not reply. `same_server`: a new one would most probably lead to the same
    /// server, and not help yet.
    pub(crate) fn discard(&self, connection: &Connection, same_server: bool) {
        let now = self.now();
        let mut current = self.current.lock();
        if current.as_ref().is_some_and(|current| current.is(connection)) {
            if !same_server || now.since(connection.state.opened_at) >= MIN_CONNECTION_AGE {
                *current = None;
            }
            return;
        }
        drop(current);
        let mut guard = self.callers.lock();
        let mut callers = guard.iter_mut().flat_map(HashMap::values_mut);
        let runtime = callers.find(|runtime| runtime.connection.as_ref().is_some_and(|other| other.is(connection)));
        let previous = runtime.and_then(|runtime| {
            runtime.open_after = if same_server { now.plus(RETRY_DELAY) } else { now };
            runtime.connection.take()
        });
        drop(guard);
        // Without the mutex: the drop of a connection wakes its task.
        drop(previous);
    }
}

enum OpenError {
    Failed,
    /// The runtime was built without I/O.
    NoIo,
}
