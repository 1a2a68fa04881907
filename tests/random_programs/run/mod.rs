//! Executes a program. All of its tasks share one thread, so the history has the true order.

pub(crate) mod body;
mod closures;
mod lists;
pub(crate) mod network;
pub(crate) mod replica;
mod strain;
mod ties;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures_util::future::join_all;
use lock_runtime::{LockError, LockManager};
use lock_tests::{Server, Stopwatch, TIMEOUT, spawn};
use tokio::time::{sleep, timeout};

use self::network::{Absences, Link};
use self::replica::{Replica, Shared};
use self::ties::Database;
use crate::history::History;
use crate::program::{Network, Program};
use crate::rules::CHECK_INTERVAL;

/// Longer than a deadlock may last.
const DEFAULT_WAIT: Duration = Duration::from_secs(8);
/// Shorter than some outages of the programs, and longer than others.
const OUTAGE_TIMEOUT: Duration = Duration::from_millis(300);
/// Shorter than the default ttl, which would hide a lock that nobody releases.
const RELEASE_LIMIT: Duration = Duration::from_secs(10);
const PROGRAM_LIMIT: Duration = Duration::from_secs(400);

/// Programs connect one after the other. On a busy machine, simultaneous logins would all time out,
/// and so would their retries.
static CONNECTING: Mutex<()> = Mutex::new(());

pub(crate) enum Setup {
    /// With a paused clock.
    InMemory,
    Server(String),
    /// A PostgreSQL server, on which bodies also tie transactions.
    ServerWithTies(String),
    /// A server whose network fails for the first replica, and when it has been slow for all.
    FaultyNetwork(Box<dyn Server>, Arc<Absences>),
    /// Each program has a cluster of its own, which loses a node.
    FaultyCluster,
}

impl Setup {
    pub(crate) fn with_ties(url: String) -> Self {
        Database::create_table(&url);
        Self::ServerWithTies(url)
    }

    pub(crate) fn with_faulty_network(server: Box<dyn Server>) -> Self {
        let slow = network::watch(server.url(), "witness".to_owned());
        Self::FaultyNetwork(server, slow)
    }

    pub(crate) fn network(&self) -> Network {
        match self {
            Self::InMemory | Self::Server(_) | Self::ServerWithTies(_) => Network::Reliable,
            Self::FaultyNetwork(..) => Network::FailsOnce,
            Self::FaultyCluster => Network::LosesNode,
        }
    }
}

pub(crate) fn run(program: &Program, setup: &Setup) -> History {
    let has_real_clock = !matches!(setup, Setup::InMemory);
    let history = History {
        has_real_clock,
        ..History::default()
    };
    let _subscriber = tracing::subscriber::set_default(history.traces.clone());
    let history = Arc::new(Mutex::new(history));
    // The library's jitter.
    fastrand::seed(program.seed);
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    if let Setup::ServerWithTies(_) = setup {
        runtime.enable_io();
    }
    let runtime = runtime.enable_time().start_paused(!has_real_clock).build().unwrap();
    let ended = catch_unwind(AssertUnwindSafe(|| {
        let link = match setup {
            Setup::FaultyNetwork(server, slow) => Some(Link::to(&**server, slow, namespace(program))),
            Setup::FaultyCluster => Some(Link::to_new_cluster(namespace(program))),
            _ => None,
        };
        let turn = has_real_clock.then(|| CONNECTING.lock());
        let replicas = runtime.block_on(connect(program, setup, link, &history));
        drop(turn);
        runtime.block_on(async move { timeout(PROGRAM_LIMIT, execute(program, &replicas)).await })
    }));
    drop(runtime);
    let mut history = std::mem::take(&mut *history.lock().unwrap_or_else(PoisonError::into_inner));
    history.check(matches!(ended, Ok(Ok(()))), "nothing panics or hangs");
    history
}

fn namespace(program: &Program) -> String {
    format!("program-{}:", program.seed)
}

async fn connect(program: &Program, setup: &Setup, link: Option<Link>, history: &Arc<Mutex<History>>) -> Vec<Replica> {
    let mut managers = Vec::new();
    for index in 0..program.replicas.len() {
        let url = match (setup, &link) {
            (_, Some(link)) => link.url_for(index),
            (Setup::Server(url) | Setup::ServerWithTies(url), None) => url.clone(),
            (_, None) => format!("memory://program-{}", program.seed),
        };
        let mut builder = LockManager::builder()
            .url(url)
            .default_wait(DEFAULT_WAIT)
            .namespace(namespace(program))
            .owner(format!("replica-{index}"));
        if index == 0 && link.is_some() {
            builder = builder.outage_timeout(OUTAGE_TIMEOUT);
        }
        managers.push(when_available(async || builder.clone().connect().await).await);
    }
    let database = match setup {
        Setup::ServerWithTies(url) => Some(Database::new(url, program.seed)),
        _ => None,
    };
    let shared = Arc::new(Shared {
        history: Arc::clone(history),
        database,
        link,
        clock: tokio::sync::Mutex::new(()),
    });
    (0..managers.len())
        .map(|index| Replica::new(index, &managers, Arc::clone(&shared)))
        .collect()
}

/// Repeats a request that a busy machine has made time out.
async fn when_available<T>(request: impl AsyncFn() -> Result<T, LockError>) -> T {
    let stopwatch = Stopwatch::start();
    loop {
        match request().await {
            Err(error) if error.is_unavailable() && stopwatch.elapsed() < TIMEOUT => sleep(CHECK_INTERVAL).await,
            reply => return reply.unwrap(),
        }
    }
}

async fn execute(program: &Program, replicas: &[Replica]) {
    // No program shuts this one down.
    let first = &replicas[0];
    first.history().note("the program starts".to_owned());
    let mut workers = Vec::new();
    for (replica, slots) in replicas.iter().zip(&program.replicas) {
        workers.push(spawn(replica.clone().work(*slots)));
    }
    let mut steps = Vec::new();
    for step in &program.steps {
        steps.push(spawn(replicas[step.replica].clone().perform(step.clone())));
    }

    while !(steps.iter().all(|step| step.is_finished()) && is_idle(first).await) {
        first.history().check_lost_bodies();
        first.history().check_cycles();
        if !first.history().cycles.is_empty() {
            // One round trip of the slowest replica.
            join_all(replicas.iter().map(|replica| replica.own.inspect("any"))).await;
        }
        sleep(CHECK_INTERVAL).await;
    }
    check_jobs(first).await;
    first.history().check_lists();
    let is_free = until_free(first).await;
    first.history().check(is_free, "no lock is left in the end");
    first.history().check_compensations();
    if let Some(database) = &first.shared.database {
        let committed = database.committed_bodies().await;
        first.history().check_commits(&committed);
    }

    join_all(replicas.iter().map(|replica| replica.shut_down(Duration::ZERO))).await;
    let tasks = std::mem::take(&mut first.history().tasks);
    for task in steps.into_iter().chain(workers).chain(tasks) {
        task.await.unwrap();
    }
}

/// Returns true if no call, no job and no task of a body is left.
async fn is_idle(replica: &Replica) -> bool {
    let has_tasks = replica.history().tasks.iter().any(|task| !task.is_finished());
    if has_tasks || replica.history().live_calls > 0 {
        return false;
    }
    let events_before = replica.history().log.len();
    let Ok(jobs) = replica.own.queue().counts().await else {
        return false;
    };
    jobs.due + jobs.running + jobs.retrying == 0 && replica.history().log.len() == events_before
}

async fn check_jobs(replica: &Replica) {
    let job_ids: Vec<_> = replica.history().calls.iter().map(|call| call.job_id).collect();
    for (call, job_id) in job_ids.into_iter().enumerate() {
        let Some(job_id) = job_id else { continue };
        let outcome = when_available(async || replica.own.queue().wait(job_id).await).await;
        replica.history().note(format!("the job of call {call} is {outcome:?}"));
        replica.history().job_ends(call, &outcome);
    }
}

/// Returns false if a lock is still held after [`RELEASE_LIMIT`].
async fn until_free(replica: &Replica) -> bool {
    let stopwatch = Stopwatch::start();
    while let Some(holder) = replica.own.holders("").next().await {
        if stopwatch.elapsed() > RELEASE_LIMIT {
            replica.history().note(format!("{holder:?}"));
            return false;
        }
        sleep(CHECK_INTERVAL).await;
    }
    true
}

struct OnDrop<F: FnMut()>(F);

impl<F: FnMut()> Drop for OnDrop<F> {
    fn drop(&mut self) {
        self.0();
    }
}
