//! A process that enqueues jobs or runs them, for tests that kill it.

use std::io::BufRead as _;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use lock_runtime::jobs::Outcome;
use lock_runtime::{LockError, LockManager, distributed_lock};
use tokio::sync::{Notify, oneshot};

/// The state of the annotated function.
struct State {
    locks: LockManager,
    /// The connection on which bodies record their progress. It is separate, because a test may
    /// block the connection for the locks.
    record: Mutex<redis::Connection>,
    /// The Redis list in which bodies record their progress.
    list: String,
    /// If true, each body pauses halfway until it gets a line of input.
    waits: bool,
    go: Arc<Notify>,
}

impl AsRef<LockManager> for State {
    fn as_ref(&self) -> &LockManager {
        &self.locks
    }
}

impl State {
    fn write(&self, line: &str) {
        let mut record = self.record.lock().unwrap();
        let mut command = redis::cmd("RPUSH");
        command.arg(&self.list).arg(line).exec(&mut record).unwrap();
    }
}

#[distributed_lock(
    key = "order:<order>",
    ttl = "1s",
    on_conflict = "queue",
    retry_delay = "200ms",
    attempts = 1000,
    manager = state
)]
async fn deliver(#[state] state: &State, order: u64, name: String) -> Result<Outcome<()>, LockError> {
    state.write(&format!("begins {name}"));
    println!("begins {name}");
    if state.waits {
        state.go.notified().await;
    } else {
        tokio::task::yield_now().await;
    }
    state.write(&format!("ends {name}"));
    println!("ends {name}");
    let _ = order;
    Ok(Outcome::Done(()))
}

#[tokio::main]
pub(crate) async fn run(arguments: &[&str]) {
    match *arguments {
        ["store", url, record, namespace, order, ref names @ ..] => {
            let state = state(url, record, namespace, false).await;
            store(&state, order.parse().unwrap(), names).await;
        }
        ["receive", url, record, namespace, order, ref names @ ..] => {
            let state = state(url, record, namespace, false).await;
            for name in names {
                let call = deliver(&state, order.parse().unwrap(), (*name).to_owned());
                println!("stored {}", state.locks.queue().enqueue(call).await.unwrap());
            }
        }
        ["work", url, record, namespace, lease, how] => {
            let state = state(url, record, namespace, how == "waits").await;
            work(state, Duration::from_millis(lease.parse().unwrap())).await;
        }
        _ => panic!(
            "usage: store|receive URL RECORD NAMESPACE ORDER NAME… | work URL RECORD NAMESPACE LEASE waits|passes"
        ),
    }
}

async fn state(url: &str, record: &str, namespace: &str, waits: bool) -> State {
    let builder = LockManager::builder().url(url).namespace(namespace);
    State {
        locks: builder.connect().await.unwrap(),
        record: Mutex::new(redis::Client::open(record).unwrap().get_connection().unwrap()),
        list: format!("record:{namespace}"),
        waits,
        go: Arc::default(),
    }
}

/// Calls the function for each name. Prints `stored ID`, `ran` or `error: …`.
async fn store(state: &State, order: u64, names: &[&str]) {
    for name in names {
        match deliver(state, order, (*name).to_owned()).await {
            Ok(Outcome::Queued(job_id)) => println!("stored {job_id}"),
            Ok(Outcome::Done(())) => println!("ran"),
            Err(error) => println!("error: {error}"),
        }
    }
}

/// Runs jobs until standard input ends. Each line of it lets one body continue.
async fn work(state: State, lease: Duration) {
    let (end, ended) = oneshot::channel::<()>();
    let locks = state.locks.clone();
    let go = Arc::clone(&state.go);
    std::thread::spawn(move || {
        for _ in std::io::stdin().lock().lines() {
            go.notify_one();
        }
        let _ = end.send(());
    });
    let worker = locks.worker().state(state).job_ttl(lease);
    worker.run_until(ended).await.unwrap();
    println!("stopped");
}
