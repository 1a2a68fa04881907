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

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Mutex;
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

/// Runs the program of each seed, and fails if one breaks a rule.
fn check(setup: &Setup, default_seeds: Range<u64>, threads: usize) {
    let seeds = Mutex::new(chosen_seeds().unwrap_or(default_seeds));
    let next_seed = || seeds.lock().unwrap().next();
    let summary = Mutex::new(Summary::default());
    thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                while let Some(seed) = next_seed() {
                    let program = Program::generate(seed);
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
    assert!(broken.is_empty(), "broken rules, with their seeds: {broken:?}");
    if chosen_seeds().is_none() {
        let expected = match setup {
            Setup::InMemory => &Outcome::COMMON[..],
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
