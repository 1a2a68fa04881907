//! Five processes contend for locks while etcd members are killed, paused or partitioned, the
//! leader changes, and requests are delayed. Two of the processes have a 40 ms round-trip time.
//!
//! `LOCK_TESTS_SECONDS` sets the duration. `cargo xtask etcd --minutes 10` sets that variable.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a test that cannot go on fails"
)]

use std::env;
use std::thread::sleep;
use std::time::{Duration, Instant};

use futures_util::future::select_all;
use lock_etcd::EtcdStore;
use lock_runtime::LockManager;
use lock_tests::etcd::{EtcdCluster, url};
use lock_tests::process::{self, Owned};
use lock_tests::{Proxy, contest, eventually_blocking};

/// The ttl of the leases that must survive every fault. The contended leases have a shorter ttl,
/// and may expire during an election.
const TTL: Duration = Duration::from_secs(10);
const FAULTS: usize = 5;

fn main() {
    match &env::args().skip(1).collect::<Vec<_>>()[..] {
        [role, log, endpoints @ ..] if role == "contend" => contend(log, endpoints),
        _ => supervise(),
    }
}

#[tokio::main(flavor = "current_thread")]
async fn contend(log: &str, endpoints: &[String]) {
    let store = EtcdStore::connect(endpoints, None).await.unwrap();
    let locks = LockManager::builder().store(store).connect().await.unwrap();
    let hold = async |number| {
        let key = format!("{}:{number}", std::process::id());
        let guard = locks.lock(key).ttl(TTL).acquire().await.unwrap();
        guard.lease().lost().await
    };
    let hold_all = select_all((0..10).map(|number| Box::pin(hold(number))));
    tokio::select! {
        () = contest::contend(locks.clone(), log.as_ref()) => {}
        (reason, ..) = hold_all => panic!("a lease was lost although a majority was healthy: {reason}"),
    }
}

fn supervise() {
    let duration = Duration::from_secs(env::var("LOCK_TESTS_SECONDS").map_or(0, |text| text.parse().unwrap()));
    let mut cluster = EtcdCluster::start(3, &[]);
    let proxies = [0, 40].map(|rtt| {
        let proxy = |port| Proxy::with_rtt(port, Duration::from_millis(rtt));
        cluster.ports().into_iter().map(proxy).collect::<Vec<_>>()
    });
    let log = tempfile::NamedTempFile::new().unwrap();
    let mut processes = [0, 1, 2, 3, 4].map(|number| {
        let mut endpoints: Vec<_> = proxies[number % 2].iter().map(|proxy| url(proxy.port())).collect();
        endpoints.rotate_left(number % 3);
        let mut command = process::command(env::current_exe().unwrap());
        command.arg("contend").arg(log.path()).args(endpoints);
        Owned::spawn(command)
    });
    let leases = || contest::check(&std::fs::read_to_string(log.path()).unwrap()).unwrap();
    let mut until_progress = || {
        let before = leases();
        eventually_blocking("more leases", Duration::from_secs(60), || {
            assert!(processes.iter_mut().all(|process| process.ended().is_none()));
            leases() > before + 20
        });
    };

    let (started, mut faults) = (Instant::now(), 0);
    while started.elapsed() < duration || faults < FAULTS {
        until_progress();
        let leader = cluster.leader();
        let victim = if fastrand::bool() { leader } else { fastrand::usize(..3) };
        let length = TTL.mul_f64(0.3 + fastrand::f64());
        match faults % FAULTS {
            0 => {
                cluster.kill(victim);
                sleep(length);
                cluster.restart(victim);
            }
            1 => {
                // Pause the leader for longer than the ttl, so that it considers all leases expired.
                cluster.process(leader).pause();
                sleep(TTL + length / 5);
                cluster.process(leader).resume();
            }
            2 => {
                cluster.isolate(Some(victim));
                sleep(length);
                cluster.isolate(None);
            }
            3 => {
                proxies.iter().for_each(|proxies| proxies[victim].hold_back());
                sleep(length);
                proxies.iter().for_each(|proxies| proxies[victim].let_through());
            }
            _ => {
                let members = cluster.etcdctl("member list");
                let next = format!(", {}, ", (leader + 1) % 3);
                let next = members.lines().find(|member| member.contains(&next)).unwrap();
                cluster.etcdctl(&format!("move-leader {}", next.split(',').next().unwrap()));
            }
        }
        cluster.until_healthy();
        faults += 1;
    }
    until_progress();
    println!(
        "{} leases and {faults} faults in {:.0?}: no overlap, no fencing token out of order, none of 50 long leases lost",
        leases(),
        started.elapsed()
    );
}
