//! Sends requests over one connection, in their order, and replaces the connection when it fails.
//!
//! The requests that come while a statement runs go into the next one together. So they share one flush of the disk, and a few
//! connections do the work of a pool.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use serde_json::Value;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::timeout;

use super::connection::{Connection, OPEN_TIMEOUT};
use super::endpoint::Endpoint;
use super::error::{no_reply, unreadable_reply};
use super::json::encode;
use super::schema;
use super::topics::Topics;
use crate::backend::release_retries::runtime_ended;
use crate::backend::{Applied, Failure};
use crate::background::runtime::{Deadline, RuntimeRef};

/// Each name in a request takes an advisory lock, and a server has room for 64 for each of its connections (`max_locks_per_transaction`).
const MAX_BATCH_NAMES: usize = 64;
/// A batch ends with the request that exceeds this size, so that it takes milliseconds.
const MAX_BATCH_BYTES: usize = 64 * 1024;
/// The renewal of a short lease has a shorter timeout, but that says nothing about the connection.
const MIN_STATEMENT_TIMEOUT: Duration = Duration::from_millis(250);

/// Opens the connections of one backend.
pub(super) struct Connector {
    pub(super) endpoints: Vec<Endpoint>,
    /// `None`: the program of an operator, which creates nothing.
    pub(super) namespace: Option<String>,
    pub(super) topics: Arc<Topics>,
    pub(super) background: RuntimeRef,
    /// Counts the connections that replace another one: there may have been a failover.
    pub(super) data_loss_epoch: watch::Sender<u64>,
}

impl Connector {
    async fn connect(&self) -> Result<Connection, Failure> {
        let connection = Connection::open(&self.endpoints, &self.topics).await?;
        match timeout(OPEN_TIMEOUT, self.prepare(&connection)).await {
            Ok(prepared) => prepared.map(|()| connection),
            Err(_) => {
                connection.abandon();
                Err(no_reply(Applied::No))
            }
        }
    }

    async fn prepare(&self, connection: &Connection) -> Result<(), Failure> {
        if !schema::is_installed(connection).await? {
            if self.namespace.is_none() {
                return Err(Failure::permanent(
                    "no program of this version has used locks in this database; check the database in the URL, and that this program is not newer than the services",
                ));
            }
            schema::install(connection).await?;
        }
        let register = encode(serde_json::json!({"do": "register", "namespace": self.namespace}));
        connection.run(&[&register]).await.map(drop)
    }
}

pub(super) struct Session {
    connector: Arc<Connector>,
    /// The first request starts the task that has the connection. The drop of this sender ends it.
    requests: OnceLock<mpsc::UnboundedSender<Request>>,
}

struct Request {
    text: String,
    /// The array of its locks' names, if it has one.
    names: Value,
    timeout: Duration,
    /// The session sets this when it sends the request, and the caller when it gives up. The first of the two decides.
    is_taken: Arc<AtomicBool>,
    reply: oneshot::Sender<Result<Value, Failure>>,
}

/// A request in the queue of a session, or on the server.
pub(super) struct PendingReply {
    deadline: Deadline,
    is_taken: Arc<AtomicBool>,
    reply: oneshot::Receiver<Result<Value, Failure>>,
}

impl Session {
    pub(super) fn new(connector: &Arc<Connector>) -> Self {
        Self {
            connector: Arc::clone(connector),
            requests: OnceLock::new(),
        }
    }

    /// Queues a request. It is sent also if nobody waits for its reply.
    pub(super) fn send(&self, request: Value, timeout: Duration) -> Result<PendingReply, Failure> {
        let background = self.connector.background.get().ok_or_else(runtime_ended)?;
        let requests = self.requests.get_or_init(|| {
            let (sender, receiver) = mpsc::unbounded_channel();
            background.spawn(serve(Arc::clone(&self.connector), receiver));
            sender
        });
        let ((sender, reply), is_taken) = (oneshot::channel(), Arc::default());
        let request = Request {
            names: request["names"].clone(),
            text: encode(request),
            timeout,
            is_taken: Arc::clone(&is_taken),
            reply: sender,
        };
        requests.send(request).map_err(|_| runtime_ended())?;
        Ok(PendingReply {
            deadline: Deadline::after(&background, timeout),
            is_taken,
            reply,
        })
    }

    /// Queues a request at once. The future converts its reply with `read`.
    pub(super) fn request<T, R: FnOnce(&Value) -> Option<T>>(
        &self,
        request: Value,
        timeout: Duration,
        read: R,
    ) -> impl Future<Output = Result<T, Failure>> + use<T, R> {
        let pending = self.send(request, timeout);
        async move { read(&pending?.wait().await?).ok_or_else(unreadable_reply) }
    }
}

impl PendingReply {
    /// Cancel safe. Works on every executor.
    pub(super) async fn wait(&mut self) -> Result<Value, Failure> {
        match self.deadline.limit(&mut self.reply).await {
            Ok(Ok(reply)) => reply,
            _ if self.withdraw() => Err(no_reply(Applied::NotSent)),
            _ => Err(no_reply(Applied::Unknown)),
        }
    }

    /// Returns true if the request was not sent. Then it never will be.
    pub(super) fn withdraw(&self) -> bool {
        !self.is_taken.swap(true, Ordering::AcqRel)
    }
}

async fn serve(connector: Arc<Connector>, mut requests: mpsc::UnboundedReceiver<Request>) {
    let (mut current, mut was_connected) = (None::<Connection>, false);
    while let Some(first) = requests.recv().await {
        let queued = std::iter::once(first).chain(std::iter::from_fn(|| requests.try_recv().ok()));
        let mut is_replaced = false;
        let connection = match current.take().filter(|connection| !connection.client.is_closed()) {
            Some(connection) => connection,
            None => match connector.connect().await {
                Ok(connection) => {
                    is_replaced = std::mem::replace(&mut was_connected, true);
                    connection
                }
                Err(failure) => {
                    fail(
                        queued.collect(),
                        Failure {
                            applied: Applied::No,
                            ..failure
                        },
                    );
                    continue;
                }
            },
        };
        current = run_batch(connection, next_batch(queued)).await;
        // Only after a success. Otherwise each renewal that fails would cause the next one at once.
        if is_replaced && current.is_some() {
            connector.data_loss_epoch.send_modify(|count| *count += 1);
        }
    }
}

fn next_batch(queued: impl Iterator<Item = Request>) -> Vec<Request> {
    let (mut batch, mut names, mut bytes) = (Vec::<Request>::new(), 0, 0);
    for request in queued.filter(|request| !request.is_taken.swap(true, Ordering::AcqRel)) {
        names += match request.names.as_array() {
            // The requests of a crowd need the same advisory locks.
            Some(_) if batch.last().is_some_and(|last| last.names == request.names) => 0,
            Some(names) => names.len(),
            None => 1,
        };
        bytes += request.text.len();
        batch.push(request);
        if names >= MAX_BATCH_NAMES || bytes > MAX_BATCH_BYTES {
            break;
        }
    }
    batch
}

/// Returns the connection if it is still good. After a failure, a new one finds a new primary, and checks the schema.
async fn run_batch(connection: Connection, batch: Vec<Request>) -> Option<Connection> {
    let Some(longest) = batch.iter().map(|request| request.timeout).max() else {
        return Some(connection);
    };
    let texts: Vec<_> = batch.iter().map(|request| &*request.text).collect();
    match timeout(longest.max(MIN_STATEMENT_TIMEOUT), connection.run(&texts)).await {
        Ok(Ok(replies)) => {
            for (request, reply) in batch.into_iter().zip(replies) {
                // An error means that the caller has given up.
                drop(request.reply.send(Ok(reply)));
            }
            return Some(connection);
        }
        Ok(Err(failure)) => fail(batch, failure),
        Err(_) => {
            connection.abandon();
            fail(batch, no_reply(Applied::Unknown));
        }
    }
    None
}

/// The first request gets the source of the failure, which cannot be cloned.
fn fail(batch: Vec<Request>, mut failure: Failure) {
    for request in batch {
        let copy = failure.without_source();
        drop(request.reply.send(Err(std::mem::replace(&mut failure, copy))));
    }
}
