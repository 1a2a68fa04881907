//! A linearizability checker (Wing and Gong 1993, with the cache of Lowe 2017). Its time grows with
//! concurrency, so it suits short histories.

use std::collections::HashSet;

use super::model::State;
use super::{History, Model, Operation};

/// The result of a search.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Judgement {
    /// A valid order exists.
    Allowed,
    /// No valid order exists.
    Refused {
        /// The length of the longest valid prefix.
        reached: usize,
        /// The operation that had to follow that prefix, and why the model rejected it.
        because: String,
    },
    /// The search has reached its limit of steps.
    Undecided,
}

/// A state of the search: the operations that have happened, and the lock's state.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
struct Node {
    /// All operations before this index have happened, or are optional.
    first: usize,
    /// The operations after `first` that have happened.
    further: Vec<usize>,
    /// The optional operations before `first` that may still happen.
    waiting: Vec<usize>,
    /// The latest start of an operation that has happened. Later operations must end after it.
    reached: u64,
    /// The number of operations that have happened.
    count: usize,
    state: State,
}

/// Searches for an order that `model` allows. Re-entries are left out for models that have none.
pub fn search(history: &History, model: Model, most_steps: usize) -> Judgement {
    let history = if model.is_reentrant() {
        history.clone()
    } else {
        history.outermost()
    };
    let operations = &history.operations;
    let start = Node::default();
    let mut seen = HashSet::from([start.clone()]);
    let mut stack = vec![start];
    let mut furthest = (0, String::new());
    let mut steps = 0;
    while let Some(node) = stack.pop() {
        let open = open(operations, &node);
        if open.iter().all(|index| operations[*index].is_optional) {
            return Judgement::Allowed;
        }
        // Push in reverse order, so that the operation with the earliest end is tried first.
        for index in open.into_iter().rev() {
            steps += 1;
            if steps > most_steps {
                return Judgement::Undecided;
            }
            let operation = operations[index];
            match model.step(node.state, operation.client, operation.action) {
                Ok(state) => {
                    let next = node.with(index, state, operations);
                    if seen.insert(next.clone()) {
                        stack.push(next);
                    }
                }
                Err(because) => {
                    if node.count >= furthest.0 && !operation.is_optional {
                        furthest = (node.count, format!("{operation:?}: {because}"));
                    }
                }
            }
        }
    }
    Judgement::Refused {
        reached: furthest.0,
        because: furthest.1,
    }
}

/// Returns the operations that may come next, sorted by their end. An operation cannot come next if
/// it starts after a pending one has ended.
fn open(operations: &[Operation], node: &Node) -> Vec<usize> {
    let mut must_be_over = u64::MAX;
    let mut open = node.waiting.clone();
    for index in (node.first..operations.len()).filter(|index| !node.further.contains(index)) {
        let operation = operations[index];
        if operation.start > must_be_over {
            break;
        }
        if !operation.is_optional {
            must_be_over = must_be_over.min(operation.end);
        }
        open.push(index);
    }
    open.retain(|index| operations[*index].start <= must_be_over && operations[*index].end >= node.reached);
    open.sort_by_key(|index| (operations[*index].is_optional, operations[*index].end));
    open
}

impl Node {
    fn with(&self, index: usize, state: State, operations: &[Operation]) -> Node {
        let mut next = self.clone();
        next.state = state;
        next.count += 1;
        next.reached = self.reached.max(operations[index].start);
        next.waiting.retain(|waiting| *waiting != index);
        if index >= self.first {
            next.further.push(index);
            next.further.sort_unstable();
        }
        while let Some(operation) = operations.get(next.first) {
            if let Some(position) = next.further.iter().position(|further| *further == next.first) {
                next.further.remove(position);
            } else if operation.is_optional {
                next.waiting.push(next.first);
            } else {
                break;
            }
            next.first += 1;
        }
        let reached = next.reached;
        next.waiting.retain(|waiting| operations[*waiting].end >= reached);
        next
    }
}
