//! Random programs, which test the places where features meet.
//!
//! A seed gives a [`program`]: trees of calls to the annotated [`functions`], and some faults.
//! [`run`] executes it through the public API, and records a [`history`]. The [`rules`] hold that
//! against what users are promised. `tests/README.md` says how to choose the seeds.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a test that cannot go on fails, and says why"
)]

mod functions;
mod history;
mod program;
mod rules;
mod run;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::panic;
use std::sync::{Mutex, Once};
use std::thread;

use lock_tests::{Backend, Proxy, on_each_server};

use crate::history::{Commit, History, Outcome};
use crate::program::Program;
use crate::run::Setup;

/// Programs on a server mostly wait, so this many run at once, each in a namespace of its own.
const PROGRAMS_AT_ONCE: usize = 14;

#[test]
fn programs_keep_promises_in_memory() {
    check(&Setup::InMemory, 0..1_500, 1);
}

#[on_each_server]
#[test]
fn programs_keep_promises(backend: Backend) {
    let server = backend.start();
    let setup = match backend {
        Backend::Redis => Setup::Server(server.url()),
        Backend::Postgres => Setup::with_ties(server.url()),
    };
    check(&setup, 0..100, PROGRAMS_AT_ONCE);
}

#[on_each_server]
#[test]
fn programs_need_no_notification(backend: Backend) {
    let server = backend.start();
    let proxy = Proxy::to(&*server);
    proxy.swallow_notifications();
    // These programs mostly wait for their next poll.
    check(&Setup::Server(proxy.url()), 0..100, PROGRAMS_AT_ONCE * 2);
    assert!(proxy.lost_replies() > 0 || chosen_seeds().is_some());
}

#[on_each_server]
#[test]
fn programs_keep_promises_when_network_fails(backend: Backend) {
    check(&Setup::with_faulty_network(backend.start()), 0..56, PROGRAMS_AT_ONCE);
}

#[test]
fn programs_keep_promises_with_dead_cluster_node() {
    check(&Setup::FaultyCluster, 0..14, PROGRAMS_AT_ONCE);
}

/// Runs the program of each seed, and fails if one breaks a rule.
fn check(setup: &Setup, default_seeds: Range<u64>, threads: usize) {
    record_runtime_panics();
    let seeds = Mutex::new(chosen_seeds().unwrap_or(default_seeds));
    let next_seed = || seeds.lock().unwrap().next();
    let summary = Mutex::new(Summary::default());
    thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                while let Some(seed) = next_seed() {
                    let program = Program::generate(seed, setup.network());
                    let history = run::run(&program, setup);
                    summary.lock().unwrap().add(&program, &history);
                }
            });
        }
    });

    let Summary {
        broken,
        outcomes,
        commits,
    } = summary.into_inner().unwrap();
    println!("outcomes of the calls: {outcomes:?}; commits: {commits}");
    let panics = RUNTIME_PANICS.lock().unwrap().clone();
    assert!(panics.is_empty(), "the runtime has panicked: {panics:#?}");
    assert!(broken.is_empty(), "broken rules, with their seeds: {broken:?}");
    if chosen_seeds().is_none() {
        let expected = match setup {
            Setup::InMemory => &Outcome::COMMON[..],
            Setup::FaultyNetwork(..) | Setup::FaultyCluster => {
                &[Outcome::Succeeded, Outcome::Unlocked, Outcome::Unavailable]
            }
            // The rare ones depend on timing here.
            _ => &[Outcome::Succeeded, Outcome::Queued, Outcome::Lost, Outcome::Deadlock],
        };
        for outcome in expected {
            assert!(outcomes.contains_key(outcome), "no call has ended as {outcome:?}");
        }
        if let Setup::ServerWithTies(_) = setup {
            assert!(commits > 0, "no tied transaction has committed");
        }
    }
}

static RUNTIME_PANICS: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

/// An assertion of the runtime may fail in a background task, whose panic reaches no caller.
fn record_runtime_panics() {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let print = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            if info.location().is_some_and(|at| at.file().contains("lock-runtime/src")) {
                RUNTIME_PANICS.lock().unwrap().insert(info.to_string());
            }
            print(info);
        }));
    });
}

#[derive(Default)]
struct Summary {
    /// For each broken rule, the seeds that have broken it.
    broken: BTreeMap<&'static str, Vec<u64>>,
    outcomes: BTreeMap<Outcome, u64>,
    commits: u64,
}

impl Summary {
    /// Prints the program if it is the first to break a rule.
    fn add(&mut self, program: &Program, history: &History) {
        for rule in &history.broken_rules {
            let seeds = self.broken.entry(rule).or_default();
            if seeds.is_empty() {
                println!("\nbroken: {rule}\n{program}\n{history}");
            }
            seeds.push(program.seed);
        }
        for call in &history.calls {
            *self.outcomes.entry(call.outcome).or_default() += 1;
        }
        for body in &history.bodies {
            if body.commit == Commit::Succeeded {
                self.commits += 1;
            }
        }
    }
}

fn chosen_seeds() -> Option<Range<u64>> {
    let text = std::env::var("LOCK_TESTS_SEEDS").ok()?;
    let number = |text: &str| text.parse().expect("write `LOCK_TESTS_SEEDS=7`, or `0..100`");
    let seeds = match text.split_once("..") {
        Some((start, end)) => number(start)..number(end),
        None => number(&text)..number(&text) + 1,
    };
    assert!(!seeds.is_empty(), "the range `{text}` has no seed");
    Some(seeds)
}
