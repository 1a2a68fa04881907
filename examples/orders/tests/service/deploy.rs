//! Tests of graceful shutdown, for a single replica and for a rolling deploy under load.

use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Mutex, RwLock};
use std::thread;
use std::time::{Duration, Instant};

use lock_runtime::LockManager;
use lock_runtime::jobs::JobState;
use lock_tests::{Backend, RedisServer, Remote, Topology, eventually, eventually_blocking, on_each_server};
use orders::DRAIN;
use orders_service::Shop;

use crate::replica::{CURRENT, DEADLINE, NEXT, Orders, Response, post, send_post};

#[test]
fn endless_task_does_not_delay_exit() {
    let orders = Orders::start(CURRENT, None);
    eventually_blocking("it counts under a lock", DEADLINE, || {
        orders.output().contains("orders shipped: 0")
    });
    let began = Instant::now();
    let (status, output) = orders.stop();
    assert!(status.success(), "{status}: {output}");
    // Waiting for the whole grace period would take 10 s.
    assert!(
        began.elapsed() < Duration::from_secs(6),
        "it took {:?}",
        began.elapsed()
    );
}

/// Redlock has neither jobs nor schedules.
#[test]
fn worker_that_cannot_start_stops_the_service() {
    let servers = Remote::start(Topology::Redlock, Duration::ZERO);
    let (status, output) = Orders::start(CURRENT, Some(&servers.url())).ended();
    assert_eq!(status.code(), Some(1), "{output}");
}

/// Each replica is stopped while it has requests and a backlog of jobs. It has the only worker, so
/// its shutdown nearly always meets a running job. `LOCK_TESTS_SCALE=25` makes 50 rounds.
#[on_each_server]
#[tokio::test(flavor = "multi_thread")]
async fn sigterm_under_load_loses_and_repeats_no_job(backend: Backend) {
    const BACKLOG: u64 = 20;
    let rounds = 2 * std::env::var("LOCK_TESTS_SCALE").map_or(1, |scale| scale.parse().unwrap());
    let server = backend.start();
    let url = server.url();
    let builder = LockManager::builder().url(&url).namespace("orders:");
    let locks = builder.connect().await.unwrap();
    let (queue, shop) = (locks.queue(), Shop::new(locks.clone()));
    let (mut order, mut expected, mut printed) = (0, Vec::new(), String::new());
    for round in 0..rounds {
        let mut replica = Orders::start(CURRENT, Some(&url));
        let (began, mut is_told) = (Instant::now(), false);
        while replica.is_running() {
            assert!(began.elapsed() < DEADLINE, "{}", replica.output());
            if !is_told && replica.output().contains("mail for order") {
                replica.terminate();
                is_told = true;
            }
            if queue.counts().await.unwrap().due >= BACKLOG {
                tokio::time::sleep(Duration::from_millis(10)).await;
                continue;
            }
            order += 2;
            queue.enqueue(shop.tell_customer(order, "hello")).await.unwrap();
            expected.push(format!("mail for order {order}: hello"));
            // The request fails once the replica has stopped listening.
            if let Ok(response) = post(&replica.address, &format!("/orders/{}/cancel", order + 1)) {
                assert_eq!(response.status, 204, "{response:?}");
                expected.push(format!("mail for order {}: it was cancelled", order + 1));
            }
        }
        let (status, output) = replica.ended();
        assert!(status.success(), "round {round}: {status}: {output}");
        printed += &output;
        let counts = queue.counts().await.unwrap();
        assert_eq!([counts.running, counts.retrying, counts.dead], [0; 3], "round {round}");
        assert!(!server.is_held("orders:mail"), "round {round}");
    }
    let last = Orders::start(CURRENT, Some(&url));
    eventually("every job has run", DEADLINE, async || server.job_count("orders:") == 0).await;
    printed += &last.stop().1;
    let mut sent = Vec::from_iter(printed.lines().filter(|line| line.starts_with("mail for order")));
    sent.sort_unstable();
    expected.sort_unstable();
    assert_eq!(sent, expected);
    println!("{} jobs in {rounds} rounds", sent.len());
}

/// The addresses of the replicas that receive requests, and the results of those requests.
#[derive(Default)]
struct Balancer {
    current: RwLock<Vec<String>>,
    /// The replicas of the next version, which can request reviews.
    next: RwLock<Vec<String>>,
    turn: AtomicUsize,
    orders: AtomicU64,
    is_over: AtomicBool,
    /// The emails that must be sent.
    mails: Mutex<Vec<String>>,
    /// The replica's address and the result of each failed request.
    failed: Mutex<Vec<(String, String)>>,
}

impl Balancer {
    /// Sends a request to the next of `replicas`. Records a failure unless the status is 200, 204
    /// or 409.
    fn send(&self, replicas: &RwLock<Vec<String>>, path: &str) -> Option<Response> {
        let (address, connection) = {
            // The read lock keeps the replica in the list until this request has connected.
            let replicas = replicas.read().unwrap();
            let turn = self.turn.fetch_add(1, Ordering::Relaxed) % replicas.len().max(1);
            let address = replicas.get(turn)?;
            (address.clone(), TcpStream::connect(address))
        };
        let response = connection.and_then(|connection| send_post(connection, path));
        match response {
            Ok(response) if matches!(response.status, 200 | 204 | 409) => Some(response),
            other => {
                self.failed
                    .lock()
                    .unwrap()
                    .push((address, format!("{path}: {other:?}")));
                None
            }
        }
    }

    fn expect_mail(&self, order: u64, text: &str) {
        self.mails
            .lock()
            .unwrap()
            .push(format!("mail for order {order}: {text}"));
    }

    /// Simulates a customer who orders and then cancels. The second request waits for the first
    /// request's lock.
    fn order(&self) {
        while !self.is_over.load(Ordering::Relaxed) {
            let order = self.orders.fetch_add(1, Ordering::Relaxed);
            thread::scope(|both| {
                both.spawn(|| {
                    let shipped = self.send(&self.current, &format!("/orders/{order}/ship"));
                    if shipped.is_some_and(|response| response.status == 200) {
                        self.expect_mail(order, "it was shipped");
                    }
                });
                thread::sleep(Duration::from_millis(100));
                let cancelled = self.send(&self.current, &format!("/orders/{order}/cancel"));
                if cancelled.is_some_and(|response| response.status == 204) {
                    self.expect_mail(order, "it was cancelled");
                }
            });
        }
    }

    /// Requests several reviews concurrently, so that all but one of the calls enqueue a job.
    fn request_reviews(&self, many: u64) {
        thread::scope(|together| {
            for _ in 0..many {
                together.spawn(|| {
                    let order = self.orders.fetch_add(1, Ordering::Relaxed);
                    if self.send(&self.next, &format!("/orders/{order}/review")).is_some() {
                        self.expect_mail(order, "how did you like it?");
                    }
                });
            }
        });
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn three_replicas_survive_rolling_deploy_under_load() {
    let server = RedisServer::start();
    let url = server.url();
    let locks = LockManager::builder()
        .url(&url)
        .namespace("orders:")
        .connect()
        .await
        .unwrap();
    let balancer = Balancer::default();
    let old = [(); 3].map(|()| Orders::start(CURRENT, Some(&url)));
    *balancer.current.write().unwrap() = old.iter().map(|replica| replica.address.clone()).collect();

    let (mut new, mut printed, mut late) = (Vec::new(), String::new(), Vec::new());
    thread::scope(|load| {
        for _ in 0..4 {
            load.spawn(|| balancer.order());
        }
        let _over = StopLoad(&balancer.is_over);
        for replica in old {
            let next = Orders::start(NEXT, Some(&url));
            for replicas in [&balancer.current, &balancer.next] {
                replicas.write().unwrap().push(next.address.clone());
            }
            new.push(next);
            // The old replicas' workers are still running, and cannot run these jobs.
            balancer.request_reviews(8);
            // As in Kubernetes, the replica is told to stop and is removed from the load balancer
            // at the same time.
            let told = Instant::now();
            replica.terminate();
            balancer
                .current
                .write()
                .unwrap()
                .retain(|address| *address != replica.address);
            // On a busy machine, removing the replica may take too long. Failed requests are then
            // not the service's fault, so ignore them.
            if told.elapsed() > DRAIN / 2 {
                late.push(replica.address.clone());
            }
            let (status, output) = replica.ended();
            assert!(status.success(), "{status}: {output}");
            assert!(output.contains("every lock is released"), "{output}");
            printed += &output;
        }
    });
    let mut failed = balancer.failed.into_inner().unwrap();
    failed.retain(|(address, _)| !late.contains(address));
    assert!(failed.is_empty(), "{failed:#?}");

    let queue = locks.queue();
    eventually("every job has run", DEADLINE, async || {
        let counts = queue.counts().await.unwrap();
        counts.due + counts.retrying + counts.running + counts.unsupported == 0
    })
    .await;
    let dead = queue.list(JobState::Dead, 0, 10).await.unwrap();
    assert!(dead.is_empty(), "{dead:#?}");
    for replica in new {
        let (status, output) = replica.stop();
        assert!(status.success(), "{status}: {output}");
        printed += &output;
    }
    let mails = balancer.mails.into_inner().unwrap();
    let lost: Vec<_> = mails.iter().filter(|mail| !printed.contains(*mail)).collect();
    assert!(
        mails.len() > 20 && lost.is_empty(),
        "of {} mails are lost: {lost:#?}",
        mails.len()
    );
    // The last leader's lock is kept for 2 s, which is far below its ttl.
    eventually_blocking("no lock is left", Duration::from_secs(5), || {
        server.keys().iter().all(|key| key.contains("distributed-lock:"))
    });
}

/// Stops the load, even if the test fails.
struct StopLoad<'a>(&'a AtomicBool);

impl Drop for StopLoad<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}
