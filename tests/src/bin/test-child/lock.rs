//! A process that connects, holds a lock, or updates counters under locks.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use lock_runtime::{LockError, LockManager, current};
use lock_tests::platform::now;
use lock_tests::resource::Resource;

/// The longest that a worker waits for a lock.
const WAIT: Duration = Duration::from_secs(10);
/// The number of locks besides the hot one.
const MANY: u64 = 40;

#[tokio::main]
pub(crate) async fn run(arguments: &[&str]) {
    match *arguments {
        ["connect", url] => connect(url).await,
        ["own-tls", url, own] => own_tls(url, own).await,
        ["hold", url, key, ttl] => hold(url, key, milliseconds(ttl)).await,
        ["work", url, resource, tasks, ttl, records] => {
            let work = Work {
                manager: LockManager::builder()
                    .url(url)
                    .default_ttl(milliseconds(ttl))
                    .connect()
                    .await
                    .unwrap(),
                resource,
                records: Path::new(records),
            };
            work.run(tasks.parse().unwrap()).await;
        }
        _ => panic!(
            "usage: connect URL | own-tls URL build|install | hold URL KEY TTL | work URL RESOURCE TASKS TTL RECORDS"
        ),
    }
}

fn milliseconds(text: &str) -> Duration {
    Duration::from_millis(text.parse().unwrap())
}

/// Acquires and releases a lock. Prints `ok` or `error: …`.
async fn connect(url: &str) {
    let connect = async {
        let manager = LockManager::connect(url).await?;
        manager.lock("job").acquire().await?.release().await
    };
    match tokio::time::timeout(Duration::from_secs(20), connect).await {
        Ok(Ok(())) => println!("ok"),
        Ok(Err(error)) => println!("error: {error}"),
        Err(_) => println!("error: no reply in 20 s"),
    }
}

/// Like [`connect`], in a program that also uses rustls itself.
async fn own_tls(url: &str, own: &str) {
    connect(url).await;
    match own {
        // This panics unless a provider is installed, or exactly one is linked.
        #[allow(deprecated, reason = "programs call it")]
        "build" => drop(rustls::ClientConfig::builder()),
        "install" => {
            #[allow(deprecated, reason = "any provider will do")]
            let provider = rustls::crypto::ring::default_provider();
            provider.install_default().expect("nobody else installs one");
        }
        _ => panic!("build or install"),
    }
    println!("and its own TLS");
}

/// Holds a lock until standard input ends. Prints `held FENCE`, and then `done` or `lost REASON`.
async fn hold(url: &str, key: &str, ttl: Duration) {
    let manager = LockManager::connect(url).await.unwrap();
    let end = end_of_input();
    let body = async {
        println!("held {}", current().expect("inside a body").fence());
        while !end.load(Ordering::SeqCst) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    match manager.lock(key).ttl(ttl).run(body).await {
        Ok(()) => println!("done"),
        Err(error) => match error.lost_reason() {
            Some(reason) => println!("lost {reason:?}"),
            None => println!("error: {error}"),
        },
    }
}

/// The number of calls with each outcome.
#[derive(Default)]
struct Count {
    done: AtomicU64,
    stopped: AtomicU64,
    conflicts: AtomicU64,
    lost: AtomicU64,
    unavailable: AtomicU64,
}

/// What the tasks of `work` share.
struct Work<'a> {
    manager: LockManager,
    resource: &'a str,
    /// The folder for the tasks' records.
    records: &'a Path,
}

/// One task of `work`.
struct Worker {
    manager: LockManager,
    resource: Resource,
    /// Gets the line `LOCK FENCE REQUESTED GRANTED UNTIL` for each hold. It has no buffer, because
    /// the process may be killed.
    record: File,
}

impl Work<'_> {
    /// Increments counters until standard input ends, and prints the outcomes. Half of the tasks
    /// share one lock.
    async fn run(self, tasks: u64) {
        let end = end_of_input();
        let count = Arc::new(Count::default());
        let mut workers = tokio::task::JoinSet::new();
        for number in 0..tasks {
            let (end, count) = (Arc::clone(&end), Arc::clone(&count));
            let mut worker = Worker {
                manager: self.manager.clone(),
                resource: Resource::connect(self.resource),
                record: File::create_new(self.records.join(format!("{}:{number}", std::process::id()))).unwrap(),
            };
            workers.spawn(async move {
                let mut round = number;
                while !end.load(Ordering::SeqCst) {
                    round = round.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                    let counter = if number % 2 == 0 {
                        "one".to_owned()
                    } else {
                        format!("many:{}", (round >> 33) % MANY)
                    };
                    let reenters = (round >> 40) % 2 == 0;
                    add(&count, worker.hold(&counter, reenters).await);
                }
            });
        }
        while let Some(worker) = workers.join_next().await {
            worker.unwrap();
        }
        self.manager.shutdown(Duration::from_secs(5)).await;
        let number = |count: &AtomicU64| count.load(Ordering::SeqCst);
        println!(
            "done={} stopped={} conflicts={} lost={} unavailable={}",
            number(&count.done),
            number(&count.stopped),
            number(&count.conflicts),
            number(&count.lost),
            number(&count.unavailable)
        );
    }
}

impl Worker {
    /// Increments the counter under its lock, and records the hold.
    async fn hold(&mut self, counter: &str, reenters: bool) -> Result<bool, LockError> {
        let (manager, requested) = (self.manager.clone(), now());
        let body = async {
            let (lease, granted) = (current().expect("inside a body"), now());
            let was_held = lease.is_held();
            if reenters {
                let inner = manager.lock(counter).reentrant().run(async { current_fence() });
                assert_eq!(inner.await?, current_fence());
            }
            let counted = count_up(&mut self.resource, counter);
            // Read each time before its check, so that the lease was valid at that time.
            let ended = now();
            let until = if lease.is_held() { ended } else { granted + 1 };
            if was_held {
                let line = format!(
                    "{counter} {} {requested} {granted} {until}
",
                    lease.fence()
                );
                self.record.write_all(line.as_bytes()).unwrap();
            }
            Ok(counted)
        };
        manager.lock(counter).wait(WAIT).run(body).await?
    }
}

/// The fencing token of the current lease.
fn current_fence() -> u64 {
    current().expect("inside a body").fence().get()
}

/// Reads, sleeps and writes without an await point. A process that was paused in between therefore
/// writes before it can learn that its lease has expired.
fn count_up(resource: &mut Resource, counter: &str) -> bool {
    let fence = current_fence();
    let Ok(value) = resource.read(counter, fence) else {
        return false;
    };
    std::thread::sleep(Duration::from_millis(2));
    resource.write(counter, fence, value + 1).is_ok()
}

fn add(count: &Count, result: Result<bool, LockError>) {
    let which = match result {
        Ok(true) => &count.done,
        Ok(false) => &count.stopped,
        Err(error) if error.is_conflict() => &count.conflicts,
        Err(error) if error.is_lost() => &count.lost,
        Err(error) if error.is_unavailable() => {
            eprintln!("{error}");
            &count.unavailable
        }
        Err(error) => panic!("{error}"),
    };
    which.fetch_add(1, Ordering::SeqCst);
}

/// Returns a flag that is set when standard input ends.
fn end_of_input() -> Arc<AtomicBool> {
    let end = Arc::new(AtomicBool::new(false));
    let ended = Arc::clone(&end);
    std::thread::spawn(move || {
        let _ = std::io::stdin().read_to_end(&mut Vec::new());
        ended.store(true, Ordering::SeqCst);
    });
    end
}
