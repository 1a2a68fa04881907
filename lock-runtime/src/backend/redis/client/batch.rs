//! Sends concurrent requests as one pipeline.
//!
//! Under load, this saves a socket write per request. It also saves server time, because acquires
//! can share one XADD, and deletes can share one script call. A pipeline is sent without waiting
//! for the replies to the previous one.

use std::future::{Future, poll_fn};
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::Poll;

use futures_util::FutureExt;
use futures_util::stream::{FuturesUnordered, StreamExt};
use redis::aio::MultiplexedConnection;
use redis::{Cmd, Pipeline, RedisError, Value};
use tokio::sync::{mpsc, oneshot};
use tokio::task::unconstrained;

use super::reply;
use super::script::{DELETE_IF_EQUAL, Merge, MergeFn, words};
use crate::backend::BoxFuture;
use crate::backend::backlog::{Backlog, Sheddable};

/// The maximum number of operations in one pipeline. The limit lets the server process one pipeline
/// while the client builds the next.
const MAX_OPERATIONS: usize = 32;
/// At most this many sheddable requests (acquires that may be dropped under overload) are in
/// flight. The rest wait in the [`Backlog`]. The limit allows 50,000 requests/s at an 80 ms round
/// trip.
pub(super) const MAX_SHEDDABLE_IN_FLIGHT: usize = 4_096;
/// Each `SET NX` is normally followed by a PTTL, in case the lock is held. After this many
/// successful SETs in a row, batches omit the PTTL. That saves a fifth of the server's time, but a
/// SET that finds its lock held then needs a second round trip.
const SETS_BEFORE_OPTIMISM: usize = 1_000;

pub(crate) enum Operation {
    /// Runs `set`, which is `SET key value NX GET PX ttl`. Returns its reply, a
    /// [fencing token](reply::id_to_number) from `stream`, and optionally the lock's PTTL.
    SetNx {
        set: Cmd,
        stream: Arc<str>,
        withdrawal: Option<Withdrawal>,
    },
    /// Deletes the key if it has this value, and replies 1 if it did. Used on servers without a
    /// conditional delete command.
    Delete {
        key: String,
        value: String,
    },
    Merged(Cmd, Merge),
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

/// Settles whether an acquire is sent or withdrawn by its caller: the first decision holds.
///
/// A withdrawn acquire needs no release. Under overload, a release for each acquire that timed out
/// in the [`Backlog`] would leave the server no time for anything else.
#[derive(Clone, Default)]
pub(crate) struct Withdrawal(Arc<OnceLock<bool>>);

impl Withdrawal {
    /// Returns false if it is too late, because the acquire may have been sent.
    pub(crate) fn withdraw(&self) -> bool {
        *self.0.get_or_init(|| true)
    }

    /// Returns false if the acquire was withdrawn, and must not be sent.
    pub(super) fn begin_send(&self) -> bool {
        !*self.0.get_or_init(|| false)
    }
}

type ReplySender = oneshot::Sender<Result<Option<Replies>, RedisError>>;

struct Request {
    operation: Operation,
    sheddable: Option<Sheddable>,
    withdrawal: Option<Withdrawal>,
    /// Receives `None` if the request was dropped because of overload.
    replies: ReplySender,
}

pub(crate) struct Batcher {
    requests: mpsc::UnboundedSender<Request>,
    shared: Arc<BatcherShared>,
}

#[derive(Default)]
struct BatcherShared {
    unsent: AtomicUsize,
    /// The number of batches that received replies, even if their callers have stopped waiting.
    answered: AtomicU64,
    sets_in_a_row: AtomicUsize,
    /// True once the server has cached [`DELETE_IF_EQUAL`], so that EVALSHA works.
    knows_delete_script: AtomicBool,
}

impl Batcher {
    /// Returns the batcher and the task that builds its batches. The task ends when the batcher is
    /// dropped.
    pub(crate) fn new(connection: MultiplexedConnection) -> (Self, impl Future<Output = ()>) {
        let ((requests, receiver), shared) = (mpsc::unbounded_channel(), Arc::<BatcherShared>::default());
        let task = run(connection, receiver, Arc::clone(&shared));
        (Self { requests, shared }, task)
    }

    /// Returns true if a request is still waiting for its batch. A request sent directly on the
    /// connection would overtake it.
    pub(crate) fn has_unsent(&self) -> bool {
        self.shared.unsent.load(Ordering::Acquire) > 0
    }

    pub(crate) fn answered(&self) -> u64 {
        self.shared.answered.load(Ordering::Relaxed)
    }

    /// Sends the operation with the next batch. Under overload, a `sheddable` operation may be
    /// overtaken by later ones, or dropped without being sent. If it is dropped, the result is
    /// `None`.
    pub(crate) fn send(
        &self,
        operation: Operation,
        sheddable: Option<Sheddable>,
        withdrawal: Option<Withdrawal>,
    ) -> impl Future<Output = Result<Option<Replies>, RedisError>> + use<> {
        let (sender, replies) = oneshot::channel();
        self.shared.unsent.fetch_add(1, Ordering::AcqRel);
        // Ignore a send error. The unsent request is dropped together with `sender`, so `replies`
        // resolves to the `runtime_ended` error below.
        drop(self.requests.send(Request {
            operation,
            sheddable,
            withdrawal,
            replies: sender,
        }));
        replies.map(|replies| replies.map_err(|_| runtime_ended())?)
    }

    /// Sends the operation immediately, in its own pipeline.
    pub(crate) async fn send_alone(
        &self,
        mut connection: MultiplexedConnection,
        operation: Operation,
    ) -> Result<Replies, RedisError> {
        let mut batch = Batch::new([operation], true, &self.shared);
        let replies = batch.send(&mut connection, &self.shared).await?;
        Ok(batch.split(replies).next().unwrap_or_default())
    }
}

fn runtime_ended() -> RedisError {
    io::Error::from(io::ErrorKind::BrokenPipe).into()
}

struct RequestQueue<'a> {
    requests: mpsc::UnboundedReceiver<Request>,
    next: Option<Request>,
    backlog: Backlog<Request>,
    /// The number of sheddable requests that have left this queue and have no reply yet.
    sheddable_in_flight: usize,
    unsent: &'a AtomicUsize,
}

impl RequestQueue<'_> {
    fn has_ready(&self) -> bool {
        self.next.is_some() || (self.backlog.len() > 0 && self.sheddable_in_flight < MAX_SHEDDABLE_IN_FLIGHT)
    }

    fn pop(&mut self) -> Option<Request> {
        let has_room = self.sheddable_in_flight < MAX_SHEDDABLE_IN_FLIGHT;
        loop {
            let request = match self.next.take().or_else(|| self.requests.try_recv().ok()) {
                Some(request) => match request.sheddable {
                    Some(sheddable) if !has_room || self.backlog.len() > 0 => {
                        self.backlog.push(sheddable, request);
                        continue;
                    }
                    _ => request,
                },
                None if has_room => self.backlog.pop(|shed| {
                    self.unsent.fetch_sub(1, Ordering::AcqRel);
                    drop(shed.replies.send(Ok(None)));
                })?,
                None => return None,
            };
            // Return the request, unless it is an acquire (`sheddable`) whose caller was cancelled
            // (`replies` is closed). The cancelled caller may already have sent its cleanup
            // release. If the acquire arrived after that release, nothing would free the lock.
            let is_cancelled = request.sheddable.is_some() && request.replies.is_closed();
            if !is_cancelled && request.withdrawal.as_ref().is_none_or(Withdrawal::begin_send) {
                return Some(request);
            }
            self.unsent.fetch_sub(1, Ordering::AcqRel);
        }
    }
}

async fn run(
    connection: MultiplexedConnection,
    requests: mpsc::UnboundedReceiver<Request>,
    shared: Arc<BatcherShared>,
) {
    let mut queue = RequestQueue {
        requests,
        next: None,
        backlog: Backlog::default(),
        sheddable_in_flight: 0,
        unsent: &shared.unsent,
    };
    let (mut in_flight, mut left_over) = (FuturesUnordered::new(), None);
    loop {
        while left_over.is_none() && !queue.has_ready() {
            // Both branches are cancel safe.
            tokio::select! {
                biased;
                Some(sheddable) = in_flight.next() => queue.sheddable_in_flight -= sheddable,
                request = queue.requests.recv() => match request {
                    None => return,
                    request => queue.next = request,
                },
            }
        }
        // Poll `in_flight`, which delivers the replies of finished batches. The `select!` above
        // does that too, but it never runs while requests keep arriving.
        while let Some(Some(sheddable)) = in_flight.next().now_or_never() {
            queue.sheddable_in_flight -= sheddable;
        }
        yield_once().await;
        let (mut operations, mut senders, mut sheddable) = (Vec::<Operation>::new(), Vec::new(), 0);
        while let Some(request) = left_over.take().or_else(|| queue.pop()) {
            // Put two SETs of the same key into separate batches, because the SETs of one batch
            // share a fencing token.
            let key = request.operation.set_key();
            let is_repeated = key.is_some() && operations.iter().any(|other| other.set_key() == key);
            if is_repeated || operations.len() == MAX_OPERATIONS {
                left_over = Some(request);
                break;
            }
            sheddable += usize::from(request.sheddable.is_some());
            operations.push(request.operation);
            senders.push(request.replies);
        }
        let count = operations.len();
        if count == 0 {
            continue;
        }
        let asks_ttl = count == 1 || shared.sets_in_a_row.load(Ordering::Relaxed) < SETS_BEFORE_OPTIMISM;
        let batch = Batch::new(operations, asks_ttl, &shared);
        // Build the future that sends the batch, and poll it once with `now_or_never`. Its first
        // poll queues the pipeline on the connection, so polling here keeps the batches in order.
        let delivery = deliver(batch, senders, connection.clone(), &shared).map(move |()| sheddable);
        let mut delivery: BoxFuture<'_, usize> = Box::pin(unconstrained(delivery));
        if delivery.as_mut().now_or_never().is_none() {
            queue.sheddable_in_flight += sheddable;
            in_flight.push(delivery);
        }
        shared.unsent.fetch_sub(count, Ordering::AcqRel);
    }
}

/// Lets other ready tasks run. Tokio's `yield_now` is not used because it also waits for the
/// sockets to be polled.
async fn yield_once() {
    let mut has_yielded = false;
    poll_fn(|context| {
        if std::mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

async fn deliver(
    mut batch: Batch,
    senders: Vec<ReplySender>,
    mut connection: MultiplexedConnection,
    shared: &BatcherShared,
) {
    match batch.send(&mut connection, shared).await {
        Ok(replies) => {
            shared.answered.fetch_add(1, Ordering::Relaxed);
            for (sender, replies) in senders.into_iter().zip(batch.split(replies)) {
                drop(sender.send(Ok(Some(replies))));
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
    pub(super) fn take_withdrawal(&mut self) -> Option<Withdrawal> {
        match self {
            Self::SetNx { withdrawal, .. } => withdrawal.take(),
            _ => None,
        }
    }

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
/// deletes, one script for all [`Merge::First`] calls, the other operations in their original
/// order, and one XADD for each fencing token stream.
struct Batch {
    commands: Pipeline,
    /// Where each operation's replies are in the pipeline's reply.
    places: Vec<Place>,
    has_deletes: bool,
    asks_ttl: bool,
    /// The index of the first XADD, whose reply is a fencing token.
    first_id: usize,
}

#[derive(Clone, Copy)]
enum Place {
    SetNx { set: usize, stream: usize },
    Delete { bit: usize },
    Merged { script: usize, index: usize },
    Command(usize),
    Commands { first: usize, count: usize },
}

impl Batch {
    fn new<O>(operations: O, asks_ttl: bool, shared: &BatcherShared) -> Self
    where
        O: AsRef<[Operation]> + IntoIterator<Item = Operation>,
    {
        let count = operations.as_ref().len();
        let (mut commands, mut places) = (Pipeline::with_capacity(count + 2), Vec::with_capacity(count));
        let deletes = operations.as_ref().iter().filter_map(|operation| match operation {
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
        let first_calls = operations.as_ref().iter().filter_map(|operation| match operation {
            Operation::Merged(call, Merge::First(merge)) => Some((call, *merge)),
            _ => None,
        });
        let script = commands.len();
        add_merged(&mut commands, first_calls);
        let (mut streams, mut bit, mut index) = (Vec::<Arc<str>>::new(), 0, 0);
        let mut in_order = Vec::new();
        for operation in operations {
            // Before an operation that cannot be merged, flush the script calls in `in_order` to
            // `commands`, so that the order is kept. Otherwise an acquire could overtake an earlier
            // release, or a release could overtake its own acquire.
            if matches!(
                operation,
                Operation::SetNx { .. } | Operation::Command(_) | Operation::Commands(_)
            ) {
                add_merged(&mut commands, in_order.iter().map(|(call, merge)| (call, *merge)));
                in_order.clear();
            }
            let first = commands.len();
            match operation {
                Operation::Merged(call, Merge::InOrder(merge)) => {
                    let index = in_order.len();
                    places.push(Place::Merged { script: first, index });
                    in_order.push((call, merge));
                }
                Operation::SetNx { set, stream, .. } => {
                    let pttl = asks_ttl.then(|| command(("PTTL", key_of(&set))));
                    commands.add_command(set);
                    if let Some(pttl) = pttl {
                        commands.add_command(pttl);
                    }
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
                Operation::Merged(_, Merge::First(_)) => {
                    places.push(Place::Merged { script, index });
                    index += 1;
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
        add_merged(&mut commands, in_order.iter().map(|(call, merge)| (call, *merge)));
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
            asks_ttl,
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
        let mut sets = shared.sets_in_a_row.load(Ordering::Relaxed);
        for place in &self.places {
            if let Place::SetNx { set, .. } = place {
                let was_free = replies.get(*set) == Some(&Value::Nil);
                sets = if was_free { sets.saturating_add(1) } else { 0 };
            }
        }
        shared.sets_in_a_row.store(sets, Ordering::Relaxed);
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
                    replies.get(set + 1).filter(|_| self.asks_ttl).cloned(),
                ],
                rest: Vec::new(),
            },
            Place::Delete { bit } => Replies::one(match replies.first() {
                Some(Value::Int(bits)) => Some(Value::Int(bits >> bit & 1)),
                error => error.cloned(),
            }),
            Place::Merged { script, index } => Replies::one(match replies.get_mut(script) {
                Some(Value::Array(each)) => each.get_mut(index).map(std::mem::take),
                only_reply_or_error => only_reply_or_error.cloned(),
            }),
            Place::Command(index) => Replies::one(replies.get_mut(index).map(std::mem::take)),
            Place::Commands { first, count } => Replies {
                rest: replies.iter_mut().skip(first).take(count).map(std::mem::take).collect(),
                ..Replies::default()
            },
        })
    }
}

fn add_merged<'a>(commands: &mut Pipeline, calls: impl Iterator<Item = (&'a Cmd, MergeFn)>) {
    let (calls, merges): (Vec<_>, Vec<_>) = calls.unzip();
    if let Some(merge) = merges.first() {
        commands.add_command(merge(&calls));
    }
}

pub(crate) fn command(words: impl redis::ToRedisArgs) -> Cmd {
    let mut command = Cmd::with_capacity(7, 256);
    command.arg(words);
    command
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::background::runtime::{BackgroundRuntime, Deadline};

    #[test]
    fn acquires_are_merged_unless_another_command_is_between_them() {
        let merge = Merge::InOrder(|calls| command(calls.iter().flat_map(|call| words(call)).collect::<Vec<_>>()));
        let acquire = |key| Operation::Merged(command(("EVALSHA", key)), merge);
        let delete = Operation::Delete {
            key: "c".into(),
            value: "value".into(),
        };
        let operations = vec![
            acquire("a"),
            Operation::Command(command(("DEL", "b"))),
            acquire("b"),
            delete,
            acquire("c"),
        ];
        let batch = Batch::new(operations, false, &BatcherShared::default());
        let is_key = |word: &&[u8]| matches!(*word, b"a" | b"b" | b"c");
        let keys: Vec<_> = batch
            .commands
            .cmd_iter()
            .map(|call| words(call).filter(is_key).collect::<Vec<_>>().concat())
            .collect();
        assert_eq!(keys, [&b"c"[..], b"a", b"b", b"bc"]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_full_connection_sends_releases_and_later_only_the_acquires_that_are_still_wanted() {
        let runtime = Arc::new(BackgroundRuntime::on_caller_runtime(tokio::runtime::Handle::current()));
        let deadline = Deadline::after(&runtime, Duration::from_secs(4));
        let ((sender, requests), shared) = (mpsc::unbounded_channel(), Arc::<BatcherShared>::default());
        let batcher = Batcher {
            requests: sender,
            shared,
        };
        let acquire = |key: &str, withdrawal: Option<&Withdrawal>| {
            let set = Operation::SetNx {
                set: command(("SET", key)),
                stream: "fences".into(),
                withdrawal: None,
            };
            let sheddable = Sheddable::new(key.as_bytes(), &deadline);
            batcher.send(set, Some(sheddable), withdrawal.cloned())
        };
        let (in_time, too_late) = (Withdrawal::default(), Withdrawal::default());
        drop(acquire("cancelled", None));
        let _withdrawn = acquire("withdrawn", Some(&in_time));
        let _wanted = acquire("wanted", Some(&too_late));
        drop(batcher.send(Operation::Commands(Vec::new()), None, None));
        let mut queue = RequestQueue {
            requests,
            next: None,
            backlog: Backlog::default(),
            sheddable_in_flight: MAX_SHEDDABLE_IN_FLIGHT,
            unsent: &batcher.shared.unsent,
        };
        assert_eq!(queue.pop().unwrap().operation.set_key(), None);
        assert!(queue.pop().is_none() && !queue.has_ready());
        assert!(in_time.withdraw());
        queue.sheddable_in_flight -= 1;
        assert!(queue.has_ready());
        assert_eq!(queue.pop().unwrap().operation.set_key(), Some(&b"wanted"[..]));
        assert!(queue.pop().is_none() && !too_late.withdraw());
    }
}
