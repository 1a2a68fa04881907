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

use crate::nemesis::{self, Span};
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
    let mut servers = plan.topology.start(plan.distance.rtt)?;
    let record = Arc::new(Shared::default());
    let mut clients = Clients::new(plan, &servers.url(), &counters.url(), seeds.fork(), Arc::clone(&record))?;
    for _ in 0..plan.clients {
        clients.start()?;
    }

    let start = Instant::now();
    broken_for(plan, &mut *servers, &mut clients, &mut seeds, &record)?;
    servers.until_well()?;
    clients.finish()?;
    let took = start.elapsed();
    let left_over = left_over(&*servers)?;

    let record = record.lock();
    let mut resource = Resource::connect(&counters.url());
    let findings = Findings {
        counters: resource.counters().iter().map(|name| resource.look(name)).collect(),
        holds: record.violations(),
        forgetful: {
            let forgetful = servers.forgetful().iter().map(|fault| fault.name());
            forgetful.filter(|name| record.faults.contains_key(name)).collect()
        },
        left_over,
    };
    Ok(table::report(plan, took, &record, &findings))
}

/// Runs the two nemesis threads, and prints the progress.
fn broken_for(
    plan: &Plan,
    servers: &mut dyn Servers,
    clients: &mut Clients,
    seeds: &mut Rng,
    record: &Shared,
) -> Result<()> {
    let length = plan.length.get();
    let mut faults = servers.faults().to_vec();
    faults.retain(|fault| plan.faults.is_empty() || plan.faults.contains(fault));
    ensure!(!faults.is_empty(), "none of these faults happens to this topology");
    let (for_servers, for_clients) = (seeds.fork(), seeds.fork());
    let stop = AtomicBool::new(false);
    let span = Span::new(length, &stop);
    let pause = (length / 10).clamp(Duration::from_secs(1), Duration::from_secs(5));
    thread::scope(|scope| {
        let hands = [
            scope.spawn(|| {
                let _one_hand = StopsBoth(&stop);
                nemesis::break_servers(servers, &faults, &span, for_servers, record)
            }),
            scope.spawn(|| {
                let _one_hand = StopsBoth(&stop);
                nemesis::break_clients(clients, &span, for_clients, record)
            }),
        ];
        let mut said = Duration::ZERO;
        while !hands.iter().all(|hand| hand.is_finished()) {
            thread::sleep(Duration::from_millis(50));
            if span.passed() >= said + pause {
                said = span.passed();
                println!("{}", table::progress(said, &record.lock()));
            }
        }
        for hand in hands {
            let joined = hand.join();
            joined
                .map_err(|_| anyhow!("the harness has given up, see above"))?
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
        let for_ever = locks.iter().any(|(_, left)| left.is_none_or(|left| left > TTL));
        if locks.is_empty() || for_ever || rest.elapsed() > TTL + SLACK {
            let told = |(key, left): (String, Option<Duration>)| format!("{key}, for {left:?} more");
            return Ok(locks.into_iter().map(told).collect());
        }
        thread::sleep(Duration::from_millis(50));
    }
}
