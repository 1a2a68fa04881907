//! Stored calls: the policy `on_conflict = "queue"`.
//!
//! `call` runs the body, or stores the call with `enqueue` if somebody else holds the lock. Inside the library, a stored call
//! is a *job*. A `worker` leases a job (`job_lease`), calls the function again (`job_run`), and stores the result. All
//! requests to the backend go through `store_client`. `admin` is the public view of the stored calls.

mod admin;
mod arguments;
mod enqueue;
mod function;
mod job_call;
mod job_lease;
mod job_run;
mod payload;
#[cfg(feature = "postgres")]
pub(crate) mod prepared_job;
mod return_type;
mod status;
mod store_client;
mod telemetry;
mod ticket;
mod worker;
mod worker_state;

#[cfg(test)]
mod tests;

pub use self::admin::Queue;
pub use self::return_type::{Outcome, Queued};

pub use self::status::{FailureReason, Job, JobOutcome};
pub use self::ticket::{InvalidTicket, Ticket};
pub use self::worker::Worker;
pub use crate::backend::job_store::{Cancellation, JobState, QueueCounts};

/// The items that the expansion of `on_conflict = "queue"` uses.
#[doc(hidden)]
pub mod private {
    pub use linkme;

    pub use super::arguments::{Argument, Arguments, Parameter, Stored, Unreadable, parameter};
    pub use super::function::{
        DISTRIBUTED_LOCK_FUNCTIONS, Function, Input, Registered, Running, State, StateType, run_by_worker, state,
    };
    pub use super::job_call::{Entered, JobCall};
    pub use super::job_run::{JobRun, Shown, ShownByDebug, ShownByDisplay, ShownByType, ShownOtherwise};
    pub use super::return_type::{FallibleOrQueued, QueueReturns, Queueable, returns_or_queues, returns_or_queues_by};
    pub use crate::__submit as submit;
}
