//! What users are promised. No rule knows a particular function, only its options.
//!
//! The run calls a method of [`History`](crate::history::History) for each event, and that method
//! checks the rules of the event. Some rules are checked at intervals instead.

mod bodies;
pub(crate) mod closures;
mod compensations;
mod deadlocks;
mod jobs;
mod lists;
mod outages;
mod reentry;
mod replacements;
mod results;
mod ties;

use std::time::Duration;

pub(crate) const CHECK_INTERVAL: Duration = Duration::from_millis(150);
