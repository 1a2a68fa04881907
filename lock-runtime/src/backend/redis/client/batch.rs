//! Sends all requests of a connection in order, and concurrent ones as one pipeline.
//!
//! Under load, this saves a socket write per request. It also saves server time, because acquires
//! can share one XADD, and deletes can share one script call. A pipeline is sent without waiting
//! for the replies to the previous one.

use std::future::Future;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::stream::{FuturesUnordered, StreamExt};
use redis::aio::MultiplexedConnection;
use redis::{Cmd, Pipeline, RedisError, Value};
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::task::unconstrained;
use tokio::time::Instant;

use super::reply;
use super::script::{DELETE_IF_EQUAL, words};
use crate::backend::BoxFuture;
use crate::backend::net::writes::Writes;

/// The maximum number of operations in one pipeline. The limit lets the server process one pipeline
/// while the client builds the next.
const MAX_OPERATIONS: usize = 32;

pub(crate) enum Operation {
    /// Runs `set`, which is `SET key value NX GET PX ttl`. Returns its reply, a
    /// [fencing token](reply::id_to_number) from `stream`, and the lock's PTTL.
    SetNx {
        set: Cmd,
        stream: Arc<str>,
    },
    /// Deletes the key if it has this value, and replies 1 if it did. Used on servers without a
    /// conditional delete command.
    Delete {
        key: String,
        value: String,
    },
    Command(Cmd),
    Commands(Vec<Cmd>),
}

/// The replies to one operation. Up to three are stored inline, to avoid an allocation.
#[derive(Default)]
pub(crate) struct Replies {
    first: [Option<Value>; 3],
    rest: Vec<Value>,
}

impl Replies {
    fn one(reply: Option<Value>) -> Self {
        Self {
            first: [reply, None, None],
            rest: Vec::new(),
        }
    }

    pub(crate) fn into_values(self) -> impl Iterator<Item = Value> {
        self.first.into_iter().flatten().chain(self.rest)
    }
}

/// Receives the replies, and how long the server took.
type ReplySender = oneshot::Sender<Result<(Replies, Duration), RedisError>>;

struct Request {
    operation: Operation,
    written: Option<Arc<Notify>>,
    replies: ReplySender,
}

pub(crate) struct Batcher {
    requests: mpsc::UnboundedSender<Request>,
    shared: Arc<BatcherShared>,
}

#[derive(Default)]
struct BatcherShared {
    /// The number of batches that received replies, even if their callers have stopped waiting.
    answered: AtomicU64,
    /// True once the server has cached [`DELETE_IF_EQUAL`], so that EVALSHA works.
    knows_delete_script: AtomicBool,
}

impl Batcher {
    /// Returns the batcher and the task that builds its batches. The task ends when the batcher is
    /// dropped.
    pub(crate) fn new(connection: MultiplexedConnection, writes: Arc<Writes>) -> (Self, impl Future<Output = ()>) {
        let ((requests, receiver), shared) = (mpsc::unbounded_channel(), Arc::<BatcherShared>::default());
        let task = run(connection, writes, receiver, Arc::clone(&shared));
        (Self { requests, shared }, task)
    }

    pub(crate) fn answered(&self) -> u64 {
        self.shared.answered.load(Ordering::Relaxed)
    }

    /// Sends the operation with the next batch. Notifies `written` when the batch has been written
    /// to the socket.
    pub(crate) fn send(
        &self,
        operation: Operation,
        written: Option<Arc<Notify>>,
    ) -> impl Future<Output = Result<(Replies, Duration), RedisError>> + use<> {
        let (sender, replies) = oneshot::channel();
        // Ignore a send error. The unsent request is dropped together with `sender`, so `replies`
        // resolves to the `runtime_ended` error below.
        drop(self.requests.send(Request {
            operation,
            written,
            replies: sender,
        }));
        replies.map(|replies| replies.map_err(|_| runtime_ended())?)
    }
}

fn runtime_ended() -> RedisError {
    io::Error::from(io::ErrorKind::BrokenPipe).into()
}

async fn run(
    connection: MultiplexedConnection,
    writes: Arc<Writes>,
    mut requests: mpsc::UnboundedReceiver<Request>,
    shared: Arc<BatcherShared>,
) {
    let (mut in_flight, mut next) = (FuturesUnordered::new(), None);
    loop {
        while next.is_none() {
            // Both branches are cancel safe.
            tokio::select! {
                biased;
                Some(()) = in_flight.next() => {}
                request = requests.recv() => match request {
                    None => return,
                    request => next = request,
                },
            }
        }
        // Yield, so that requests from other threads can join this batch. The scheduler runs their
        // tasks only when its local queue is empty.
        tokio::task::yield_now().await;
        let (mut operations, mut senders, mut written) = (Vec::<Operation>::new(), Vec::new(), Vec::new());
        while let Some(request) = next.take().or_else(|| requests.try_recv().ok()) {
            // Put two SETs of the same key into separate batches, because the SETs of one batch
            // share a fencing token.
            let key = request.operation.set_key();
            let is_repeated = key.is_some() && operations.iter().any(|other| other.set_key() == key);
            if is_repeated || operations.len() == MAX_OPERATIONS {
                next = Some(request);
                break;
            }
            operations.push(request.operation);
            senders.push(request.replies);
            written.extend(request.written);
        }
        // The first poll queues the pipeline on the connection, so polling here keeps the batches
        // in order.
        let delivery = deliver(Batch::new(operations, &shared), senders, connection.clone(), &shared);
        let mut delivery: BoxFuture<'_, ()> = Box::pin(unconstrained(delivery));
        if delivery.as_mut().now_or_never().is_none() {
            in_flight.push(delivery);
            writes.notify_when_written(written);
        }
    }
}

async fn deliver(
    mut batch: Batch,
    senders: Vec<ReplySender>,
    mut connection: MultiplexedConnection,
    shared: &BatcherShared,
) {
    let sent = Instant::now();
    match batch.send(&mut connection, shared).await {
        Ok(replies) => {
            let latency = sent.elapsed();
            shared.answered.fetch_add(1, Ordering::Relaxed);
            for (sender, replies) in senders.into_iter().zip(batch.split(replies)) {
                drop(sender.send(Ok((replies, latency))));
            }
        }
        Err(error) => {
            for sender in senders {
                drop(sender.send(Err(error.clone())));
            }
        }
    }
}

impl Operation {
    pub(crate) fn set_key(&self) -> Option<&[u8]> {
        match self {
            Self::SetNx { set, .. } => key_of(set),
            _ => None,
        }
    }
}

fn key_of(set: &Cmd) -> Option<&[u8]> {
    words(set).nth(1)
}

/// The pipeline for a group of operations. Its commands are in this order: one script for all
/// deletes, the other operations in their original
/// order, and one XADD for each fencing token stream.
struct Batch {
    commands: Pipeline,
    /// Where each operation's replies are in the pipeline's reply.
    places: Vec<Place>,
    has_deletes: bool,
    /// The index of the first XADD, whose reply is a fencing token.
    first_id: usize,
}

#[derive(Clone, Copy)]
enum Place {
    SetNx { set: usize, stream: usize },
    Delete { bit: usize },
    Command(usize),
    Commands { first: usize, count: usize },
}

impl Batch {
    fn new(operations: Vec<Operation>, shared: &BatcherShared) -> Self {
        let count = operations.len();
        let (mut commands, mut places) = (Pipeline::with_capacity(count + 2), Vec::with_capacity(count));
        let deletes = operations.iter().filter_map(|operation| match operation {
            Operation::Delete { key, value } => Some((key, value)),
            _ => None,
        });
        let has_deletes = deletes.clone().next().is_some();
        if has_deletes {
            let script = DELETE_IF_EQUAL.keys(deletes.clone().count());
            let script = script
                .args(deletes.clone().map(|(key, _)| key))
                .args(deletes.map(|(_, value)| value));
            let is_known = shared.knows_delete_script.load(Ordering::Relaxed);
            commands.add_command(if is_known {
                script.into_command()
            } else {
                script.with_source()
            });
        }
        let (mut streams, mut bit) = (Vec::<Arc<str>>::new(), 0);
        for operation in operations {
            let first = commands.len();
            match operation {
                Operation::SetNx { set, stream } => {
                    let pttl = command(("PTTL", key_of(&set)));
                    commands.add_command(set).add_command(pttl);
                    let known = streams.iter().position(|other| *other == stream);
                    places.push(Place::SetNx {
                        set: first,
                        stream: known.unwrap_or(streams.len()),
                    });
                    streams.extend(known.is_none().then_some(stream));
                }
                Operation::Delete { .. } => {
                    places.push(Place::Delete { bit });
                    bit += 1;
                }
                Operation::Command(command) => {
                    places.push(Place::Command(first));
                    commands.add_command(command);
                }
                Operation::Commands(each) => {
                    let count = each.len();
                    places.push(Place::Commands { first, count });
                    for command in each {
                        commands.add_command(command);
                    }
                }
            }
        }
        let first_id = commands.len();
        // Generate the fencing tokens (XADD) after all SETs, so that each token is larger than that
        // of the lock's previous holder.
        for stream in streams {
            // Trim per-slot streams (names ending in '}') to zero entries. Trimming is slower, but
            // saves memory, because there are many of these streams.
            let kept = if stream.ends_with('}') { "0" } else { "1" };
            // NOMKSTREAM: only a script may create the stream, because it must start above all
            // earlier fencing tokens.
            let xadd = ("XADD", &*stream, "NOMKSTREAM", "MAXLEN", "~", kept, "*", "f", "");
            commands.add_command(command(xadd));
        }
        Self {
            commands,
            places,
            has_deletes,
            first_id,
        }
    }

    async fn send(
        &mut self,
        connection: &mut MultiplexedConnection,
        shared: &BatcherShared,
    ) -> Result<Vec<Value>, RedisError> {
        let replies = connection
            .send_packed_commands(&self.commands, 0, self.commands.len())
            .await?;
        if self.has_deletes {
            let has_run = matches!(replies.first(), Some(Value::Int(_)));
            shared.knows_delete_script.store(has_run, Ordering::Relaxed);
        }
        Ok(replies)
    }

    /// Groups the replies by operation. The `redis` crate returns one reply per command.
    fn split(&self, mut replies: Vec<Value>) -> impl Iterator<Item = Replies> {
        replies.iter_mut().skip(self.first_id).for_each(reply::id_to_number);
        self.places.iter().map(move |place| match *place {
            Place::SetNx { set, stream } => Replies {
                first: [
                    replies.get_mut(set).map(std::mem::take),
                    replies.get(self.first_id + stream).cloned(),
                    replies.get(set + 1).cloned(),
                ],
                rest: Vec::new(),
            },
            Place::Delete { bit } => Replies::one(match replies.first() {
                Some(Value::Int(bits)) => Some(Value::Int(bits >> bit & 1)),
                error => error.cloned(),
            }),
            Place::Command(index) => Replies::one(replies.get_mut(index).map(std::mem::take)),
            Place::Commands { first, count } => Replies {
                rest: replies.iter_mut().skip(first).take(count).map(std::mem::take).collect(),
                ..Replies::default()
            },
        })
    }
}

pub(crate) fn command(words: impl redis::ToRedisArgs) -> Cmd {
    let mut command = Cmd::with_capacity(7, 256);
    command.arg(words);
    command
}
