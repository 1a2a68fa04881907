//! Processes are killed at every step of a job's lifecycle: no job is lost or reordered, and a job
//! runs twice only if its worker was killed.

use std::thread;
use std::time::Instant;

use lock_runtime::LockManager;
use lock_runtime::jobs::{JobOutcome, Ticket};
use lock_tests::{Proxy, RedisServer, TIMEOUT, eventually_blocking};

use crate::child::{Child, enqueue_in_child, foreign_acquire, foreign_release, job_count, record, times_recorded};
use crate::support::BELOW_POLL_INTERVAL;

/// How many kill points are tested at the same time.
const CONCURRENT_RUNS: usize = 6;

/// Waits for the outcome of a job, with a new manager.
fn until_ended(server: &RedisServer, namespace: &str, ticket: Ticket) -> JobOutcome {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    runtime.block_on(async {
        let builder = LockManager::builder().url(server.url()).namespace(namespace);
        let locks = builder.connect().await.unwrap();
        let queue = locks.queue();
        let end = tokio::time::timeout(TIMEOUT, queue.wait(ticket)).await;
        end.unwrap_or_else(|_| panic!("{namespace}: the job does not end"))
            .unwrap()
    })
}

/// Returns the points at which to kill a process, as (request number, after the request?).
fn kill_points(requests: usize) -> Vec<(usize, bool)> {
    (1..=requests)
        .flat_map(|number| [(number, false), (number, true)])
        .collect()
}

/// Calls `each` for all items, several at a time.
fn in_parallel<T: Sync>(all: &[T], each: impl Fn(&T) + Sync) {
    for some in all.chunks(CONCURRENT_RUNS) {
        thread::scope(|scope| {
            for one in some {
                scope.spawn(|| each(one));
            }
        });
    }
}

fn freeze_at(proxy: &Proxy, namespace: &str, (number, after): (usize, bool)) {
    if after {
        proxy.freeze_after_the(number, namespace);
    } else {
        proxy.freeze_before_the(number, namespace);
    }
}

#[test]
fn worker_killed_at_any_request_loses_no_job() {
    let server = RedisServer::start();
    // First count the requests of a run without a kill.
    let requests = {
        let (namespace, proxy) = ("calm:", Proxy::to(&server));
        let ticket = enqueue_in_child(&server, namespace, 1, &["job"])[0];
        let worker = Child::work(&proxy.url(), &server, namespace);
        assert_eq!(until_ended(&server, namespace, ticket), JobOutcome::Done);
        assert_eq!(record(&server, namespace), ["begins job", "ends job"]);
        worker.finish();
        proxy.requests_with(namespace)
    };
    assert!((3..40).contains(&requests), "{requests} requests for one job");
    in_parallel(&kill_points(requests), |moment| {
        let namespace = format!("killed-{}-{}:", moment.0, moment.1);
        let ticket = enqueue_in_child(&server, &namespace, 1, &["job"])[0];
        let proxy = Proxy::to(&server);
        freeze_at(&proxy, &namespace, *moment);
        let mut victim = Child::work(&proxy.url(), &server, &namespace);
        eventually_blocking("the worker reaches the kill point or finishes", TIMEOUT, || {
            proxy.is_frozen() || job_count(&server, &namespace) == 0
        });
        victim.kill();
        let survivor = Child::work(&server.url(), &server, &namespace);
        assert_eq!(
            until_ended(&server, &namespace, ticket),
            JobOutcome::Done,
            "{namespace}"
        );
        survivor.finish();
        let (started, ended) = (
            times_recorded(&server, &namespace, "begins job"),
            times_recorded(&server, &namespace, "ends job"),
        );
        assert!(
            (1..=2).contains(&started) && (1..=started).contains(&ended),
            "{namespace}: {started}, {ended}"
        );
        assert_eq!(job_count(&server, &namespace), 0, "{namespace}");
    });
}

#[test]
fn caller_killed_at_any_request_enqueues_at_most_once() {
    let server = RedisServer::start();
    let requests = {
        let (namespace, proxy) = ("calm:", Proxy::to(&server));
        foreign_acquire(&server, namespace, 1);
        let mut caller = Child::enqueue(&proxy.url(), &server, namespace, 1, &["job"]);
        assert!(caller.line().starts_with("stored "));
        caller.finish();
        proxy.requests_with(namespace)
    };
    assert!((2..20).contains(&requests), "{requests} requests");
    in_parallel(&kill_points(requests), |moment| {
        let namespace = format!("caller-{}-{}:", moment.0, moment.1);
        let proxy = Proxy::to(&server);
        foreign_acquire(&server, &namespace, 1);
        freeze_at(&proxy, &namespace, *moment);
        let mut victim = Child::enqueue(&proxy.url(), &server, &namespace, 1, &["job"]);
        eventually_blocking("the caller reaches the kill point or exits", TIMEOUT, || {
            proxy.is_frozen() || victim.has_ended()
        });
        victim.kill();
        foreign_release(&server, &namespace, 1);
        let jobs = job_count(&server, &namespace);
        assert!(jobs <= 1, "{namespace}: {jobs} jobs");
        let survivor = Child::work(&server.url(), &server, &namespace);
        eventually_blocking("the queue is empty", TIMEOUT, || job_count(&server, &namespace) == 0);
        assert_eq!(times_recorded(&server, &namespace, "ends job"), jobs, "{namespace}");
        survivor.finish();
    });
}

/// Starts a worker behind a proxy, and returns once its job is blocked inside the body.
fn worker_in_body(server: &RedisServer, namespace: &str) -> (Ticket, Proxy, Child) {
    let ticket = enqueue_in_child(server, namespace, 1, &["job"])[0];
    let proxy = Proxy::to(server);
    let mut victim = Child::work_gated(&proxy.url(), server, namespace);
    assert_eq!(victim.line(), "begins job");
    (ticket, proxy, victim)
}

/// The expiry of the only running job's lease, in milliseconds of the server's clock.
fn lease_expires_at(server: &RedisServer, namespace: &str) -> f64 {
    let running = format!("{namespace}distributed-lock:{{queue:{namespace}}}:running");
    let answer = server.cli(&["ZRANGE", &running, "0", "0", "WITHSCORES"]);
    let score = answer.lines().next_back().expect("a job is running");
    score.trim().parse().expect("a score is a number")
}

#[test]
fn job_runs_again_after_worker_is_killed_in_body() {
    let server = RedisServer::start();
    let (ticket, _proxy, mut victim) = worker_in_body(&server, "body:");
    let survivor = Child::work(&server.url(), &server, "body:");
    // No other worker runs the job while the first one renews its lease.
    let first = lease_expires_at(&server, "body:");
    eventually_blocking("the job lease is renewed several times", TIMEOUT, || {
        lease_expires_at(&server, "body:") > first + 1_500.0
    });
    assert_eq!(record(&server, "body:"), ["begins job"]);
    victim.kill();
    let killed = Instant::now();
    assert_eq!(until_ended(&server, "body:", ticket), JobOutcome::Done);
    assert!(killed.elapsed() < BELOW_POLL_INTERVAL, "it took {:?}", killed.elapsed());
    assert_eq!(record(&server, "body:"), ["begins job", "begins job", "ends job"]);
    survivor.finish();
}

#[test]
fn job_runs_again_if_worker_is_killed_before_acknowledgement() {
    let server = RedisServer::start();
    let (ticket, proxy, mut victim) = worker_in_body(&server, "after:");
    proxy.freeze();
    victim.open_gate();
    assert_eq!(victim.line(), "ends job");
    victim.kill();
    let survivor = Child::work(&server.url(), &server, "after:");
    assert_eq!(until_ended(&server, "after:", ticket), JobOutcome::Done);
    assert_eq!(
        record(&server, "after:"),
        ["begins job", "ends job", "begins job", "ends job"]
    );
    survivor.finish();
}

#[test]
fn job_runs_once_if_worker_is_killed_after_acknowledgement() {
    let server = RedisServer::start();
    let (ticket, _proxy, mut victim) = worker_in_body(&server, "acknowledged:");
    victim.open_gate();
    assert_eq!(until_ended(&server, "acknowledged:", ticket), JobOutcome::Done);
    victim.kill();
    let survivor = Child::work(&server.url(), &server, "acknowledged:");
    let next = enqueue_in_child(&server, "acknowledged:", 1, &["next"])[0];
    assert_eq!(until_ended(&server, "acknowledged:", next), JobOutcome::Done);
    assert_eq!(
        record(&server, "acknowledged:"),
        ["begins job", "ends job", "begins next", "ends next"]
    );
    survivor.finish();
}

#[test]
fn jobs_keep_order_when_workers_are_killed() {
    const NAMES: [&str; 12] = ["a", "b", "c", "d", "e", "f", "g", "h", "i", "j", "k", "l"];
    let server = RedisServer::start();
    let tickets = enqueue_in_child(&server, "order:", 1, &NAMES);
    for round in 0..4 {
        let mut victim = Child::work_gated(&server.url(), &server, "order:");
        for _ in 0..=round % 2 {
            assert!(victim.line().starts_with("begins "));
            victim.open_gate();
            assert!(victim.line().starts_with("ends "));
        }
        // The next job may or may not have started.
        victim.kill();
    }
    let survivor = Child::work(&server.url(), &server, "order:");
    assert_eq!(
        until_ended(&server, "order:", *tickets.last().unwrap()),
        JobOutcome::Done
    );
    survivor.finish();
    let record = record(&server, "order:");
    let started: Vec<_> = record.iter().filter_map(|line| line.strip_prefix("begins ")).collect();
    assert!(started.is_sorted(), "{started:?}");
    for name in NAMES {
        assert!(record.contains(&format!("ends {name}")), "{name} was lost: {record:?}");
    }
    assert!(
        started.len() <= NAMES.len() + 4,
        "there are more reruns than kills: {started:?}"
    );
}

#[test]
fn two_workers_rerun_each_job_of_killed_worker_once() {
    let server = RedisServer::start();
    let mut tickets = Vec::new();
    for order in 1..=6 {
        tickets.extend(enqueue_in_child(&server, "three:", order, &[&format!("job {order}")]));
    }
    let mut victim = Child::work_gated(&server.url(), &server, "three:");
    for _ in 1..=6 {
        assert!(victim.line().starts_with("begins "));
    }
    let survivors = [(); 2].map(|()| Child::work(&server.url(), &server, "three:"));
    victim.kill();
    for ticket in tickets {
        assert_eq!(until_ended(&server, "three:", ticket), JobOutcome::Done);
    }
    for order in 1..=6 {
        assert_eq!(times_recorded(&server, "three:", &format!("begins job {order}")), 2);
        assert_eq!(times_recorded(&server, "three:", &format!("ends job {order}")), 1);
    }
    survivors.into_iter().for_each(Child::finish);
}

#[test]
fn acknowledged_webhooks_are_applied_in_order_although_processes_are_killed() {
    let (redis, database) = (RedisServer::start(), lock_test_postgres::TestDatabase::new());
    let servers = [("on-redis:", redis.url()), ("on-postgres:", database.url())];
    in_parallel(&servers, |(namespace, url)| {
        let mut acknowledged = Vec::new();
        for round in 0..4 {
            let names: Vec<_> = (0..50).map(|number| format!("{round}.{number:02}")).collect();
            let mut worker = Child::work_gated(url, &redis, namespace);
            let mut receiver = Child::receive(
                url,
                &redis,
                namespace,
                &Vec::from_iter(names.iter().map(String::as_str)),
            );
            for name in &names[..5] {
                assert!(receiver.line().starts_with("stored "));
                acknowledged.push(name.clone());
            }
            receiver.kill();
            // The worker applies one event, and is killed in the middle of the next.
            assert!(worker.line().starts_with("begins "));
            worker.open_gate();
            assert!(worker.line().starts_with("ends "));
            assert!(worker.line().starts_with("begins "));
            worker.kill();
        }
        let worker = Child::work(url, &redis, namespace);
        eventually_blocking("the last event is applied", TIMEOUT, || {
            times_recorded(&redis, namespace, "ends 3.04") > 0
        });
        worker.finish();
        let lines = record(&redis, namespace);
        let applied: Vec<_> = lines.iter().filter_map(|line| line.strip_prefix("ends ")).collect();
        assert!(applied.is_sorted(), "{applied:?}");
        assert!(
            acknowledged.iter().all(|name| applied.contains(&&**name)),
            "{applied:?}"
        );
    });
}
