//! The library's threads sleep, and send nothing, while no lock is in use.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use lock_tests::{Proxy, Remote, Topology};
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
async fn assert_idle(url: String, proxies: &[Proxy]) {
    let mut program = Contender::start(&url, true).await;
    program.send("use");
    program.until_line("used").await;
    // Let the background work of those calls finish.
    sleep(Duration::from_secs(5)).await;
    let traffic = || {
        proxies
            .iter()
            .map(|proxy| (proxy.requests_with(""), proxy.connections()))
            .collect::<Vec<_>>()
    };
    let traffic_before = traffic();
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
    // A serverless database closes its connections when it goes to sleep.
    if url.starts_with("postgres") {
        proxies.iter().for_each(Proxy::cut);
        sleep(Duration::from_secs(1)).await;
    }
    assert_eq!(traffic(), traffic_before, "{url}");
}

/// All topologies are in one test, so that the suite waits for [`WINDOW`] only once.
#[tokio::test]
async fn idle_process_is_silent_and_wakes_at_most_once_per_second() {
    let remotes = Topology::ALL.map(|topology| Remote::start(topology, Duration::ZERO));
    let checks = remotes.iter().map(|remote| assert_idle(remote.url(), remote.proxies()));
    join_all(checks.chain([assert_idle("memory://idle".to_owned(), &[])])).await;
}
