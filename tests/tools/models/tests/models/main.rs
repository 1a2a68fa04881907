//! Visits every state of each model. With all safeguards, no property is violated. Without any one
//! of them, the checker finds the violation that it prevents.

mod holders;
mod lease;
mod redlock;

use std::fmt::Debug;
use std::hash::Hash;

use stateright::{Checker, Expectation, HasDiscoveries, Model};

/// Asserts that the `always` properties hold, and that the model reaches the `sometimes` properties
/// for which `must_reach` is true.
fn assert_safe<M>(model: M, must_reach: impl Fn(&str) -> bool)
where
    M: Model<State: Clone + Debug + Hash + PartialEq + Send + Sync, Action: Clone + Debug + PartialEq>,
    M: Clone + Debug + Send + Sync + 'static,
{
    let checker = model.clone().checker().spawn_bfs().join();
    let (states, depth) = (checker.unique_state_count(), checker.max_depth());
    println!("{model:?}: {states} states, {depth} steps deep");
    for property in model.properties() {
        if property.expectation == Expectation::Always {
            checker.assert_no_discovery(property.name);
        } else if must_reach(property.name) {
            checker.assert_any_discovery(property.name);
        }
    }
}

/// Asserts that the checker finds a counterexample for `property`, and prints it.
fn assert_violated<M>(model: M, property: &'static str)
where
    M: Model<State: Clone + Debug + Hash + PartialEq + Send + Sync, Action: Clone + Debug + PartialEq>,
    M: Debug + Send + Sync + 'static,
{
    println!("{model:?} must violate \"{property}\"");
    let wanted = HasDiscoveries::AllOf([property].into());
    let checker = model.checker().finish_when(wanted).spawn_bfs().join();
    println!("  {:?}", checker.assert_any_discovery(property).into_actions());
}
