//! The library's threads sleep while no lock is in use.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use lock_tests::{ClusterGroup, RedisServer, RedlockGroup, SentinelGroup};
use tokio::time::sleep;

use crate::contender::Contender;

/// The period in which wake-ups are counted.
const WINDOW: Duration = Duration::from_secs(20);

/// Returns each thread's voluntary context switches. A thread makes one after each wake-up.
fn context_switches(process: u32) -> HashMap<String, u64> {
    let tasks = std::fs::read_dir(format!("/proc/{process}/task")).unwrap();
    let of = |task: std::io::Result<std::fs::DirEntry>| {
        let path = task.ok()?.path();
        let status = std::fs::read_to_string(path.join("status")).ok()?;
        let field = |name: &str| {
            let line = status.lines().find_map(|line| line.strip_prefix(name))?;
            Some(line.trim().to_owned())
        };
        let thread = path.file_name()?.to_str()?.to_owned();
        let count = field("voluntary_ctxt_switches:")?.parse().ok()?;
        Some((format!("{} {thread}", field("Name:")?), count))
    };
    tasks.filter_map(of).collect()
}

/// Uses locks in a child process, and asserts that its threads then rarely wake up.
async fn assert_idle(url: &str) {
    let mut program = Contender::start(url, true).await;
    program.send("use");
    program.until_line("used").await;
    // Let the background work of those calls finish.
    sleep(Duration::from_secs(2)).await;
    let start = Instant::now();
    let before = context_switches(program.id());
    sleep(WINDOW).await;
    let after = context_switches(program.id());
    let woken = |(thread, count): (&String, &u64)| {
        let woken = count - before.get(thread).copied().unwrap_or(0);
        (woken > 0).then(|| (thread.clone(), woken))
    };
    let woken: HashMap<_, _> = after.iter().filter_map(woken).collect();
    let window = start.elapsed();
    let all: u64 = woken.values().sum();
    assert!(all <= window.as_secs() + 2, "{url}: woken in {window:?}: {woken:?}");
}

/// All topologies are in one test, so that the suite waits for [`WINDOW`] only once.
#[tokio::test]
async fn idle_process_wakes_at_most_once_per_second() {
    let (server, sentinels) = (RedisServer::start(), SentinelGroup::start());
    let (cluster, redlock) = (ClusterGroup::start(), RedlockGroup::start(5));
    let urls = [
        "memory://idle".to_owned(),
        server.url(),
        sentinels.url(),
        cluster.url(),
        redlock.url(),
    ];
    join_all(urls.iter().map(|url| assert_idle(url))).await;
}
