//! One run on Redis: starts servers and clients, injects faults, and checks the result.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use fastrand::Rng;
use lock_tests::RedisServer;
use lock_tests::resource::Resource;

use crate::client::TTL;
use crate::clients::Clients;
use crate::flags::Plan;
use crate::jobs::Jobs;
use crate::nemesis::{self, Span};
use crate::overload;
use crate::record::Shared;

use crate::servers::{self, Servers};
use crate::table::{self, Findings};

/// A busy machine may expire a key this much later than its ttl.
const SLACK: Duration = Duration::from_millis(500);

/// Returns whether the run has passed.
pub(crate) fn run(plan: &Plan) -> Result<bool> {
    println!("topology {}, seed {}", servers::name_of(&plan.topology), plan.seed);
    let mut seeds = Rng::with_seed(plan.seed);
    let counters = RedisServer::start();
    let mut servers = plan.topology.start(*plan.distances.rtt.end())?;
    plan.distances.draw(servers.links(), &mut seeds.clone());
    let record = Arc::new(Shared::default());
    let mut clients = Clients::new(plan, &servers.url(), &counters.url(), seeds.fork(), Arc::clone(&record));
    for revision in plan.revisions.alternate().take(plan.clients.into()) {
        clients.start(revision)?;
    }
    let mut jobs = match servers.job_losing_faults() {
        Some(excused) => Some(Jobs::start(&servers.url(), excused, Arc::clone(&record))?),
        None => None,
    };

    let start = Instant::now();
    inject_faults(plan, &mut *servers, jobs.as_mut(), &mut clients, &mut seeds, &record)?;
    servers.until_healthy()?;
    if !servers.url().starts_with("redlock") {
        overload::check_progress(|| Ok(record.lock().served))?;
    }
    if let Some(jobs) = jobs {
        jobs.check("the last fault")?;
    }
    clients.finish()?;
    let took = start.elapsed();
    let left_over = left_over(&*servers)?;

    let record = record.lock();
    let mut resource = Resource::connect(&counters.url());
    let findings = Findings {
        counters: resource.counters().iter().map(|name| resource.look(name)).collect(),
        holds: record.violations(),
        lossy_faults: {
            let lossy_faults = servers.lossy_faults().iter().map(|fault| fault.name());
            lossy_faults.filter(|name| record.faults.contains_key(name)).collect()
        },
        left_over,
        has_jobs: servers.job_losing_faults().is_some(),
    };
    let has_passed = table::report(plan, took, &record, &findings);
    let acquired = |revision| Ok(record.acquired_by.get(&revision).copied().unwrap_or(0));
    plan.revisions.check_both_worked("acquisitions", acquired)?;
    Ok(has_passed)
}

/// Runs the two nemesis threads, and prints the progress.
fn inject_faults(
    plan: &Plan,
    servers: &mut dyn Servers,
    jobs: Option<&mut Jobs>,
    clients: &mut Clients,
    seeds: &mut Rng,
    record: &Shared,
) -> Result<()> {
    let length = plan.length.get();
    let mut faults = servers.faults().to_vec();
    faults.retain(|fault| plan.faults.is_empty() || plan.faults.contains(fault));
    ensure!(!faults.is_empty(), "this topology has none of these faults");
    if plan.revisions.are_mixed() && plan.faults.is_empty() {
        // These faults excuse overlaps, and would hide revisions that do not exclude each other.
        faults.retain(|fault| !servers.lossy_faults().contains(fault));
    }
    let (for_servers, for_clients) = (seeds.fork(), seeds.fork());
    let stop = AtomicBool::new(false);
    let span = Span::new(length, &stop);
    let pause = (length / 10).clamp(Duration::from_secs(1), Duration::from_secs(5));
    thread::scope(|scope| {
        let threads = [
            scope.spawn(|| {
                let _stop_both = StopsBoth(&stop);
                nemesis::break_servers(servers, jobs, &faults, &span, for_servers, record)
            }),
            scope.spawn(|| {
                let _stop_both = StopsBoth(&stop);
                nemesis::break_clients(clients, &span, for_clients, record)
            }),
        ];
        let mut printed = Duration::ZERO;
        while !threads.iter().all(|thread_handle| thread_handle.is_finished()) {
            thread::sleep(Duration::from_millis(50));
            if span.passed() >= printed + pause {
                printed = span.passed();
                println!("{}", table::progress(printed, &record.lock()));
            }
        }
        for thread_handle in threads {
            let joined = thread_handle.join();
            joined
                .map_err(|_| anyhow!("the nemesis has panicked, see above"))?
                .context("the nemesis failed")?;
        }
        Ok(())
    })
}

/// Stops the other nemesis thread when this one ends, even by a panic.
struct StopsBoth<'a>(&'a AtomicBool);

impl Drop for StopsBoth<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}

/// Returns the locks that remain when all should have been released or have expired.
fn left_over(servers: &dyn Servers) -> Result<Vec<String>> {
    let rest = Instant::now();
    loop {
        let locks = servers::locks(servers)?;
        let never_expires = locks.iter().any(|(_, left)| left.is_none_or(|left| left > TTL));
        if locks.is_empty() || never_expires || rest.elapsed() > TTL + SLACK {
            let signalled = |(key, left): (String, Option<Duration>)| format!("{key}, for {left:?} more");
            return Ok(locks.into_iter().map(signalled).collect());
        }
        thread::sleep(Duration::from_millis(50));
    }
}
