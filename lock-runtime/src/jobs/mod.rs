//! Jobs: calls with `on_conflict = "queue"` that a worker runs later.
//!
//! A [`Worker`] runs them, and a [`Queue`] enqueues, lists, cancels and retries them.
//! [`guide::jobs`](crate::guide::jobs) has a complete example.

mod arguments;
mod attempt;
mod captured_call;
mod client;
mod enqueue;
mod job;
mod job_lease;
mod payload;
#[cfg(feature = "postgres")]
mod prepared_job;
mod queue;
mod registry;
mod return_type;
mod run_or_enqueue;
mod telemetry;
mod ticket;
mod worker;
mod worker_state;

#[cfg(test)]
mod tests;

pub use self::job::{FailureReason, Job, JobOutcome};
#[cfg(feature = "postgres")]
pub use self::prepared_job::{IntoJob, PreparedJob};
pub use self::queue::Queue;
pub use self::return_type::{Outcome, Queued};
pub use self::ticket::{InvalidTicket, Ticket};
pub use self::worker::Worker;
pub use crate::backend::jobs::{Cancellation, JobState, QueueCounts};
pub use crate::job_settings::TracePropagation;

/// The items that the macro's generated code uses for `on_conflict = "queue"`.
#[doc(hidden)]
pub mod private {
    pub use linkme;

    pub use super::arguments::{Argument, Arguments, Parameter, Stored, Unreadable, parameter};
    pub use super::attempt::{JobRun, Shown, ShownResult};
    pub use super::registry::{
        DISTRIBUTED_LOCK_FUNCTIONS, Function, Input, Running, State, StateType, run_by_worker, state,
    };
    pub use super::return_type::{FallibleOrQueued, QueueReturns, Queueable, returns_or_queues, returns_or_queues_by};
    pub use super::run_or_enqueue::{Entered, JobCall};
    pub use crate::__submit as submit;
}
