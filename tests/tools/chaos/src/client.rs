//! A client process: tasks that take locks and update counters under them, until standard input
//! ends.

mod body;
mod calls;
mod watched;

use std::io::{Read as _, Write as _};
use std::process;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result};
use fastrand::Rng;
use lock_runtime::{LockError, LockManager};
use redis::aio::MultiplexedConnection;
use tokio::runtime::{Builder, Handle};
use tokio::task::JoinSet;

use crate::flags::Work;
use crate::protocol::Line;

/// The ttl is short, so that faults outlast it.
pub(crate) const TTL: Duration = Duration::from_secs(2);
/// The number of hot locks, which get half of the calls.
pub(crate) const HOT: u64 = 3;
/// The number of other locks.
pub(crate) const MANY: u64 = 60;

/// The key of the leader election.
pub(crate) const LEADER: u64 = HOT + MANY;
/// The key of the lock with several permits.
pub(crate) const EXPORT: u64 = LEADER + 1;
/// The key of the overloaded lock.
const BUSY: u64 = EXPORT + 1;
/// The number of permits of [`EXPORT`].
pub(crate) const PERMITS: u32 = 4;

/// What all tasks of the process share.
struct Context {
    manager: LockManager,
    /// The connection to the counters.
    resource: MultiplexedConnection,
    without_fences: bool,
    /// A separate runtime for watching leases, because bodies may block their threads.
    watchers: Handle,
    /// The id of the next hold in this process.
    next: AtomicU64,
    /// Standard input has ended.
    end: AtomicBool,
}

/// The name of a key by its number.
pub(crate) fn name(key: u64) -> String {
    if key < HOT {
        format!("hot:{key}")
    } else if key == LEADER {
        "led".to_owned()
    } else if key == EXPORT {
        "export".to_owned()
    } else if key == BUSY {
        "busy".to_owned()
    } else {
        format!("many:{}", key - HOT)
    }
}

/// Sends a message to the parent.
fn report(line: &Line) {
    let json = serde_json::to_string(line).unwrap_or_default();
    // A single write, so that a kill cannot tear the line. It fails if the parent is gone.
    if std::io::stdout()
        .lock()
        .write_all(format!("{json}\n").as_bytes())
        .is_err()
    {
        process::exit(1);
    }
}

/// Runs until standard input ends, and then until all tasks have finished.
pub(crate) fn run(work: &Work) -> Result<()> {
    let runtime = |threads| Builder::new_multi_thread().worker_threads(threads).enable_all().build();
    let watchers = runtime(1).context("no runtime")?;
    let workers = runtime(2).context("no runtime")?;
    workers.block_on(work_on(work, watchers.handle().clone()))
}

async fn work_on(work: &Work, watchers: Handle) -> Result<()> {
    let Some(manager) = connect(&work.url).await else {
        return Ok(());
    };
    manager.install().context("in a new process")?;
    // Without timeouts, because this process may be paused during a request.
    let config = redis::AsyncConnectionConfig::new()
        .set_connection_timeout(None)
        .set_response_timeout(None);
    let client = redis::Client::open(&*work.resource)?;
    let resource = client.get_multiplexed_async_connection_with_config(&config).await?;
    let context = Arc::new(Context {
        manager,
        resource,
        without_fences: work.without_fences,
        watchers,
        next: AtomicU64::new(0),
        end: AtomicBool::new(false),
    });
    let ended = Arc::clone(&context);
    thread::spawn(move || {
        // A read error also counts as the end of the input.
        let _ = std::io::stdin().read_to_end(&mut Vec::new());
        ended.end.store(true, Ordering::SeqCst);
    });

    let mut random = Rng::with_seed(work.seed);
    let mut tasks = JoinSet::new();
    tasks.spawn(calls::lead_until_the_end(Arc::clone(&context), random.fork()));
    if !work.url.starts_with("redlock") {
        tasks.spawn(calls::overload_until_the_end(Arc::clone(&context), random.fork()));
        for _ in 0..PERMITS {
            tasks.spawn(calls::export_until_the_end(Arc::clone(&context), random.fork()));
        }
    }
    for _ in 0..work.tasks {
        tasks.spawn(calls::until_the_end(Arc::clone(&context), random.fork()));
    }
    while let Some(task) = tasks.join_next().await {
        if let Err(error) = task {
            report(&Line::Error(error.to_string()));
        }
    }
    context.manager.shutdown(Duration::from_secs(1)).await;
    report(&Line::Exit);
    Ok(())
}

/// Connects, and retries while the servers are unavailable. Reports any other error, and returns
/// `None`.
async fn connect(url: &str) -> Option<LockManager> {
    loop {
        match LockManager::builder().url(url).default_ttl(TTL).connect().await {
            Ok(manager) => return Some(manager),
            Err(LockError::Unavailable { .. }) => {
                report(&Line::Unavailable);
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
            Err(error) => {
                report(&Line::Error(error.to_string()));
                return None;
            }
        }
    }
}
