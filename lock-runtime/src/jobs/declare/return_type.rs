//! The return types of functions whose calls may be enqueued as jobs.

use crate::call::return_type::{CarriesLockError, Fallible, Lockable};
use crate::error::LockError;
use crate::job_id::JobId;

/// A return value that can represent a call that was enqueued as a job, for a worker to run later.
///
/// A function with `on_conflict = "queue"` returns `Result<T, E>`, where `T` implements this trait.
/// If somebody else holds the lock, the function returns `Ok(T::queued(id))`.
///
/// `()` and [`Outcome<_>`](Outcome) implement it. You can implement it for your own types.
///
/// ```
/// use lock_runtime::jobs::{Queued, JobId};
///
/// enum Accepted { Shipped { parcels: u32 }, Later(JobId) }
///
/// impl Queued for Accepted {
///     fn queued(id: JobId) -> Self {
///         Accepted::Later(id)
///     }
/// }
/// ```
#[diagnostic::on_unimplemented(
    message = "`{Self}` cannot represent a call that was enqueued to run later",
    label = "`on_conflict = \"queue\"` needs `Result<(), E>`, `Result<Outcome<T>, E>` or a `Result` whose value implements `Queued`",
    note = "write `Result<lock_runtime::jobs::Outcome<{Self}>, E>`, or implement `lock_runtime::jobs::Queued` for \
            your type, with `fn queued(id: lock_runtime::jobs::JobId) -> Self`"
)]
pub trait Queued {
    /// Returns the value for a call that was enqueued as the job `id`. Its body has not run.
    fn queued(id: JobId) -> Self;
}

impl Queued for () {
    fn queued(_: JobId) -> Self {}
}

impl<T> Queued for Outcome<T> {
    fn queued(id: JobId) -> Self {
        Self::Queued(id)
    }
}

/// The result of a call with `on_conflict = "queue"`: the value of the body, or the ID of its job.
///
/// ```
/// use lock_runtime::{LockError, distributed_lock};
/// use lock_runtime::jobs::Outcome;
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let locks = lock_runtime::LockManager::in_memory();
/// #[distributed_lock(key = "order:<id>", on_conflict = "queue")]
/// async fn ship(id: u64) -> Result<Outcome<u32>, LockError> {
///     Ok(Outcome::Done(2))
/// }
///
/// # let _default = locks.set_default();
/// assert_eq!(ship(7).await?.done(), Some(2));
/// let _held = locks.lock("order:7").acquire().await?;
/// assert!(ship(7).await?.id().is_some());
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Outcome<T> {
    /// The lock was free, and the body returned this value.
    Done(T),
    /// Somebody else held the lock. The call was enqueued as a job, and a worker will run it. Pass
    /// the ID to [`Queue`](crate::jobs::Queue) to track the job.
    Queued(JobId),
}

impl<T> Outcome<T> {
    /// Returns the value of the body, or `None` if the call was enqueued.
    pub fn done(self) -> Option<T> {
        match self {
            Self::Done(value) => Some(value),
            Self::Queued(_) => None,
        }
    }

    /// Returns the job's ID, or `None` if the body ran.
    pub const fn id(&self) -> Option<JobId> {
        match self {
            Self::Done(_) => None,
            Self::Queued(id) => Some(*id),
        }
    }
}

/// The return types for `on_conflict = "queue"`: `Result<T, E>` where `T: Queued` and
/// `E: From<LockError>`.
#[diagnostic::on_unimplemented(
    message = "a function with #[distributed_lock] must return `std::result::Result`, not `{Self}`",
    label = "this type cannot carry a `LockError`",
    note = "write `Result<(), E>` or `Result<Outcome<T>, E>` where `E: From<lock_runtime::LockError>`"
)]
pub trait Queueable: Fallible {
    /// Returns `Err`, with `error` converted to the function's error type.
    fn from_lock_error(error: LockError) -> Self;
    /// Returns the value for an enqueued call.
    fn queued(id: JobId) -> Self;
}

impl<T: Queued, E: CarriesLockError> Queueable for Result<T, E> {
    fn from_lock_error(error: LockError) -> Self {
        <Self as Lockable>::from_lock_error(error)
    }

    fn queued(id: JobId) -> Self {
        Ok(T::queued(id))
    }
}

/// Builds and inspects values of a queued function's return type `R`. If the body does not run, the
/// runtime builds an `R` from a `LockError` or an ID.
pub struct QueueReturns<R> {
    pub(crate) refused: fn(LockError) -> R,
    pub(crate) queued: fn(JobId) -> R,
    pub(crate) is_success: fn(&R) -> bool,
}

/// Creates the [`QueueReturns`] for a return type with `E: From<LockError>`.
#[must_use]
pub const fn returns_or_queues<R: Queueable>() -> QueueReturns<R> {
    QueueReturns {
        refused: R::from_lock_error,
        queued: R::queued,
        is_success: |output| output.value().is_some(),
    }
}

/// The return types for `on_conflict = "queue"` with `error = …`: `Result<T, E>` where `T: Queued`,
/// with any `E`.
#[diagnostic::on_unimplemented(
    message = "a function with #[distributed_lock] must return `std::result::Result`, not `{Self}`",
    label = "this type cannot carry an error",
    note = "write `Result<(), E>` or `Result<Outcome<T>, E>`, where `E` is the return type of the function in \
            `error = …`"
)]
pub trait FallibleOrQueued: Fallible {
    /// Returns the value for an enqueued call.
    fn queued(id: JobId) -> Self;
}

impl<T: Queued, E> FallibleOrQueued for Result<T, E> {
    fn queued(id: JobId) -> Self {
        Ok(T::queued(id))
    }
}

/// Creates the [`QueueReturns`] for a function with `error = …`. `refused` converts a `LockError`.
pub fn returns_or_queues_by<R: FallibleOrQueued<Value = T, Error = E>, T, E>(
    refused: fn(LockError) -> Result<T, E>,
) -> QueueReturns<R> {
    QueueReturns {
        refused: R::refused(refused),
        queued: R::queued,
        is_success: |output| output.value().is_some(),
    }
}
