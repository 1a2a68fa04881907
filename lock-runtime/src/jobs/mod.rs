//! Jobs: calls with `on_conflict = "queue"` that a worker runs later.
//!
//! A [`Worker`] runs them, and a [`Queue`] enqueues, lists, cancels and retries them.
//! [`guide::jobs`](crate::guide::jobs) has a complete example.

mod call;
mod client;
mod declare;
mod enqueue;
mod failure_reason;
mod inspect;
mod operation;
mod waiting_slots;
mod worker;

#[cfg(test)]
pub(crate) mod tests;

pub use self::declare::return_type::{Outcome, Queued};
pub use self::enqueue::future::Enqueue;
#[cfg(feature = "__sqlx")]
pub(crate) use self::enqueue::prepared_job::array_literals;
#[cfg(feature = "postgres")]
pub use self::enqueue::prepared_job::{IntoJob, PreparedJob};
pub use self::failure_reason::FailureReason;
pub use self::inspect::job::{Job, JobOutcome};
pub use self::inspect::queue::Queue;
pub use self::worker::Worker;
pub use self::worker::report::{Failure, Report};
pub use crate::backend::jobs::{Cancellation, JobState, QueueCounts};
pub use crate::context::job_settings::TracePropagation;
pub use crate::job_id::{InvalidJobId, JobId};

/// The items that the macro's generated code uses for `on_conflict = "queue"`.
#[doc(hidden)]
pub mod private {
    pub use linkme;

    pub use super::call::JobCall;
    pub use super::declare::arguments::{Argument, Lent, Parameter, Stored, Unreadable, parameter};
    pub use super::declare::registry::{
        DISTRIBUTED_LOCK_FUNCTIONS, Function, Input, Running, State, StateType, run_by_worker, state,
    };
    pub use super::declare::return_type::{
        FallibleOrQueued, QueueReturns, Queueable, returns_or_queues, returns_or_queues_by,
    };
    pub use super::declare::run::JobRun;
    pub use super::declare::shown_result::{Shown, ShownResult};
    pub use crate::__submit as submit;
}
