//! Processes are killed at every step of a job's lifecycle: no job is lost or reordered, and a job
//! runs twice only if its worker was killed.

use std::thread;
use std::time::Instant;

use lock_runtime::LockManager;
use lock_runtime::jobs::{JobId, JobOutcome};
use lock_tests::common::runtime;
use lock_tests::{Backend, Proxy, TIMEOUT, eventually, eventually_blocking, on_each_server};

use crate::child::{Child, Servers};
use crate::support::{BELOW_POLL_INTERVAL, ms};

/// How many kill points are tested at the same time.
const CONCURRENT_RUNS: usize = 6;

/// Waits for the outcome of a job, with a new manager.
fn until_ended(servers: &Servers, namespace: &str, job_id: JobId) -> JobOutcome {
    runtime().block_on(async {
        let builder = LockManager::builder().url(servers.url()).namespace(namespace);
        let locks = builder.connect().await.unwrap();
        let queue = locks.queue();
        let end = tokio::time::timeout(TIMEOUT, queue.wait(job_id)).await;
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

#[on_each_server]
#[test]
fn worker_killed_at_any_request_loses_no_job(backend: Backend) {
    let servers = Servers::start(backend);
    // First count the requests of a run without a kill.
    let requests = {
        let (namespace, proxy) = ("calm:", servers.proxy());
        let job_id = servers.enqueue_in_child(namespace, 1, &["job"])[0];
        let worker = Child::work(&proxy.url(), &servers, namespace);
        assert_eq!(until_ended(&servers, namespace, job_id), JobOutcome::Done);
        assert_eq!(servers.record(namespace), ["begins job", "ends job"]);
        worker.finish();
        proxy.requests_with(namespace)
    };
    assert!((3..40).contains(&requests), "{requests} requests for one job");
    in_parallel(&kill_points(requests), |moment| {
        let namespace = format!("killed-{}-{}:", moment.0, moment.1);
        let job_id = servers.enqueue_in_child(&namespace, 1, &["job"])[0];
        let proxy = servers.proxy();
        freeze_at(&proxy, &namespace, *moment);
        let mut victim = Child::work(&proxy.url(), &servers, &namespace);
        eventually_blocking("the worker reaches the kill point or finishes", TIMEOUT, || {
            proxy.is_frozen() || servers.jobs.job_count(&namespace) == 0
        });
        victim.kill();
        let survivor = Child::work(&servers.url(), &servers, &namespace);
        assert_eq!(
            until_ended(&servers, &namespace, job_id),
            JobOutcome::Done,
            "{namespace}"
        );
        survivor.finish();
        let (started, ended) = (
            servers.times_recorded(&namespace, "begins job"),
            servers.times_recorded(&namespace, "ends job"),
        );
        assert!(
            (1..=2).contains(&started) && (1..=started).contains(&ended),
            "{namespace}: {started}, {ended}"
        );
        assert_eq!(servers.jobs.job_count(&namespace), 0, "{namespace}");
    });
}

#[on_each_server]
#[test]
fn caller_killed_at_any_request_enqueues_at_most_once(backend: Backend) {
    let servers = Servers::start(backend);
    let requests = {
        let (namespace, proxy) = ("calm:", servers.proxy());
        servers.foreign_acquire(namespace, 1);
        let mut caller = Child::enqueue(&proxy.url(), &servers, namespace, 1, &["job"]);
        assert!(caller.line().starts_with("stored "));
        caller.finish();
        proxy.requests_with(namespace)
    };
    assert!((2..20).contains(&requests), "{requests} requests");
    in_parallel(&kill_points(requests), |moment| {
        let namespace = format!("caller-{}-{}:", moment.0, moment.1);
        let proxy = servers.proxy();
        servers.foreign_acquire(&namespace, 1);
        freeze_at(&proxy, &namespace, *moment);
        let mut victim = Child::enqueue(&proxy.url(), &servers, &namespace, 1, &["job"]);
        eventually_blocking("the caller reaches the kill point or exits", TIMEOUT, || {
            proxy.is_frozen() || victim.has_ended()
        });
        victim.kill();
        servers.foreign_release(&namespace, 1);
        let jobs = servers.jobs.job_count(&namespace);
        assert!(jobs <= 1, "{namespace}: {jobs} jobs");
        let survivor = Child::work(&servers.url(), &servers, &namespace);
        eventually_blocking("the queue is empty", TIMEOUT, || {
            servers.jobs.job_count(&namespace) == 0
        });
        assert_eq!(servers.times_recorded(&namespace, "ends job"), jobs, "{namespace}");
        survivor.finish();
    });
}

/// Starts a worker behind a proxy, and returns once its job is blocked inside the body.
fn worker_in_body(servers: &Servers, namespace: &str) -> (JobId, Proxy, Child) {
    let job_id = servers.enqueue_in_child(namespace, 1, &["job"])[0];
    let proxy = servers.proxy();
    let mut victim = Child::work_gated(&proxy.url(), servers, namespace);
    assert_eq!(victim.line(), "begins job");
    (job_id, proxy, victim)
}

/// Waits until the lease of a running job has been renewed several times.
async fn until_lease_is_renewed(servers: &Servers, namespace: &str, job_id: JobId) {
    let builder = LockManager::builder().url(servers.url()).namespace(namespace);
    let queue = builder.connect().await.unwrap().queue();
    let expiry = async || queue.get(job_id).await.unwrap().unwrap().lease_expires_at().unwrap();
    let later = expiry().await + ms(1_500);
    eventually("the job lease is renewed", TIMEOUT, async || expiry().await > later).await;
}

#[on_each_server]
#[test]
fn job_runs_again_after_worker_is_killed_in_body(backend: Backend) {
    let servers = Servers::start(backend);
    let (job_id, _proxy, mut victim) = worker_in_body(&servers, "body:");
    let survivor = Child::work(&servers.url(), &servers, "body:");
    // No other worker runs the job while the first one renews its lease.
    runtime().block_on(until_lease_is_renewed(&servers, "body:", job_id));
    assert_eq!(servers.record("body:"), ["begins job"]);
    victim.kill();
    let killed = Instant::now();
    assert_eq!(until_ended(&servers, "body:", job_id), JobOutcome::Done);
    assert!(killed.elapsed() < BELOW_POLL_INTERVAL, "it took {:?}", killed.elapsed());
    assert_eq!(servers.record("body:"), ["begins job", "begins job", "ends job"]);
    survivor.finish();
}

#[on_each_server]
#[test]
fn job_runs_again_if_worker_is_killed_before_acknowledgement(backend: Backend) {
    let servers = Servers::start(backend);
    let (job_id, proxy, mut victim) = worker_in_body(&servers, "after:");
    proxy.freeze();
    victim.open_gate();
    assert_eq!(victim.line(), "ends job");
    victim.kill();
    let survivor = Child::work(&servers.url(), &servers, "after:");
    assert_eq!(until_ended(&servers, "after:", job_id), JobOutcome::Done);
    assert_eq!(
        servers.record("after:"),
        ["begins job", "ends job", "begins job", "ends job"]
    );
    survivor.finish();
}

#[on_each_server]
#[test]
fn job_runs_once_if_worker_is_killed_after_acknowledgement(backend: Backend) {
    let servers = Servers::start(backend);
    let (job_id, _proxy, mut victim) = worker_in_body(&servers, "acknowledged:");
    victim.open_gate();
    assert_eq!(until_ended(&servers, "acknowledged:", job_id), JobOutcome::Done);
    victim.kill();
    let survivor = Child::work(&servers.url(), &servers, "acknowledged:");
    let next = servers.enqueue_in_child("acknowledged:", 1, &["next"])[0];
    assert_eq!(until_ended(&servers, "acknowledged:", next), JobOutcome::Done);
    assert_eq!(
        servers.record("acknowledged:"),
        ["begins job", "ends job", "begins next", "ends next"]
    );
    survivor.finish();
}

#[on_each_server]
#[test]
fn jobs_keep_order_when_workers_are_killed(backend: Backend) {
    const NAMES: [&str; 12] = ["a", "b", "c", "d", "e", "f", "g", "h", "i", "j", "k", "l"];
    let servers = Servers::start(backend);
    let job_ids = servers.enqueue_in_child("order:", 1, &NAMES);
    for round in 0..4 {
        let mut victim = Child::work_gated(&servers.url(), &servers, "order:");
        for _ in 0..=round % 2 {
            assert!(victim.line().starts_with("begins "));
            victim.open_gate();
            assert!(victim.line().starts_with("ends "));
        }
        // The next job may or may not have started.
        victim.kill();
    }
    let survivor = Child::work(&servers.url(), &servers, "order:");
    assert_eq!(
        until_ended(&servers, "order:", *job_ids.last().unwrap()),
        JobOutcome::Done
    );
    survivor.finish();
    let record = servers.record("order:");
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

#[on_each_server]
#[test]
fn two_workers_rerun_each_job_of_killed_worker_once(backend: Backend) {
    let servers = Servers::start(backend);
    let mut job_ids = Vec::new();
    for order in 1..=6 {
        job_ids.extend(servers.enqueue_in_child("three:", order, &[&format!("job {order}")]));
    }
    let mut victim = Child::work_gated(&servers.url(), &servers, "three:");
    for _ in 1..=6 {
        assert!(victim.line().starts_with("begins "));
    }
    let survivors = [(); 2].map(|()| Child::work(&servers.url(), &servers, "three:"));
    victim.kill();
    for job_id in job_ids {
        assert_eq!(until_ended(&servers, "three:", job_id), JobOutcome::Done);
    }
    for order in 1..=6 {
        assert_eq!(servers.times_recorded("three:", &format!("begins job {order}")), 2);
        assert_eq!(servers.times_recorded("three:", &format!("ends job {order}")), 1);
    }
    survivors.into_iter().for_each(Child::finish);
}

#[on_each_server]
#[test]
fn acknowledged_webhooks_are_applied_in_order_although_processes_are_killed(backend: Backend) {
    let servers = Servers::start(backend);
    let (namespace, url) = ("webhooks:", &servers.url());
    let mut acknowledged = Vec::new();
    for round in 0..4 {
        let names: Vec<_> = (0..50).map(|number| format!("{round}.{number:02}")).collect();
        let mut worker = Child::work_gated(url, &servers, namespace);
        let mut receiver = Child::receive(
            url,
            &servers,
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
    let worker = Child::work(url, &servers, namespace);
    eventually_blocking("the last event is applied", TIMEOUT, || {
        servers.times_recorded(namespace, "ends 3.04") > 0
    });
    worker.finish();
    let lines = servers.record(namespace);
    let applied: Vec<_> = lines.iter().filter_map(|line| line.strip_prefix("ends ")).collect();
    assert!(applied.is_sorted(), "{applied:?}");
    assert!(
        acknowledged.iter().all(|name| applied.contains(&&**name)),
        "{applied:?}"
    );
}
