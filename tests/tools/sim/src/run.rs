//! Runs one seed.

use std::cell::RefCell;
use std::panic::{self, AssertUnwindSafe};
use std::sync::Once;
use std::time::Duration;

use crate::observer::Tally;
use crate::plan::Plan;
use crate::world::World;

/// The result of a run.
#[derive(Debug, Clone, Default)]
pub struct Outcome {
    /// The seed of the run.
    pub seed: u64,
    /// The number of servers.
    pub servers: usize,
    /// The number of events of each kind.
    pub tally: Tally,
    /// The violations.
    pub violations: Vec<String>,
    /// The hash of the trace. It is the same for the same seed.
    pub hash: u64,
    /// The number of lines in the trace.
    pub events: u64,
    /// The simulated duration of the run.
    pub simulated: Duration,
    /// Whether a server has applied the plan's patch to a script.
    pub patched: bool,
}

/// Runs a seed. With `printed`, the trace goes to standard output.
pub fn run(seed: u64, servers: usize, printed: bool) -> Outcome {
    run_plan(&Plan::new(seed, servers), printed)
}

/// Runs a plan.
pub fn run_plan(plan: &Plan, printed: bool) -> Outcome {
    listen_for_panics();
    let mut outcome = Outcome {
        seed: plan.seed,
        servers: plan.servers,
        ..Outcome::default()
    };
    let mut world = match World::new(plan, printed) {
        Ok(world) => world,
        Err(error) => {
            outcome.violations.push(error.to_string());
            return outcome;
        }
    };
    PANICS.set(Some(Vec::new()));
    let ran = panic::catch_unwind(AssertUnwindSafe(|| world.run()));
    let panics = PANICS.take().unwrap_or_default();
    let now = world.now();
    let mut observer = world.observer();
    if let Ok(Err(error)) = ran {
        observer.violation(now, &format!("the simulation: {error}"));
    }
    for text in panics {
        observer.violation(now, &format!("a panic: {text}"));
    }
    outcome.tally = observer.tally.clone();
    outcome.violations.clone_from(&observer.violations);
    (outcome.hash, outcome.events) = observer.trace.sum();
    outcome.simulated = now;
    outcome.patched = world.has_patched();
    outcome
}

thread_local! {
    /// The panics during this thread's run, or `None` outside a run.
    static PANICS: RefCell<Option<Vec<String>>> = const { RefCell::new(None) };
}

/// Records panics, because a task swallows its panic if nobody awaits it.
fn listen_for_panics() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let before = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            let noted = PANICS.with_borrow_mut(|panics| panics.as_mut().map(|panics| panics.push(info.to_string())));
            if noted.is_none() {
                before(info);
            }
        }));
    });
}
