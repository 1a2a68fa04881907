//! The return types of annotated functions, and how they represent a lock error or a skipped call.

use crate::error::LockError;

/// The value that an annotated function with `on_conflict = "skip"` returns when the lock is
/// already held.
///
/// `()` and `Option<_>` implement it. Implement it for your own type `T` if such a function should
/// return `Result<T, E>`.
///
/// ```
/// enum Nightly { Done { rows: u64 }, Elsewhere }
///
/// impl lock_runtime::Skipped for Nightly {
///     fn skipped() -> Self {
///         Nightly::Elsewhere
///     }
/// }
/// ```
#[diagnostic::on_unimplemented(
    message = "`{Self}` has no value for a call that was skipped",
    label = "`on_conflict = \"skip\"` needs `Result<(), E>`, `Result<Option<T>, E>` or a `T` that is `Skipped`",
    note = "write `Result<Option<{Self}>, E>`, or return a type of your own that has `impl lock_runtime::Skipped`, with `fn skipped() -> Self`"
)]
pub trait Skipped {
    /// The value of a call whose body did not run.
    fn skipped() -> Self;
}

impl Skipped for () {
    fn skipped() -> Self {}
}

impl<T> Skipped for Option<T> {
    fn skipped() -> Self {
        None
    }
}

/// A return type that can carry a [`LockError`]: `Result<T, E>` where `E: From<LockError>`.
#[diagnostic::on_unimplemented(
    message = "a function with #[distributed_lock] must return a `Result`, but `{Self}` is not one",
    label = "this type cannot carry a `LockError`",
    note = "write `Result<T, E>` where `E: From<lock_runtime::LockError>`, for example `Result<{Self}, lock_runtime::LockError>`"
)]
pub trait Lockable: Fallible {
    /// Converts the error into this type.
    fn from_lock_error(error: LockError) -> Self;
}

impl<T, E: CarriesLockError> Lockable for Result<T, E> {
    fn from_lock_error(error: LockError) -> Self {
        Err(E::carry(error))
    }
}

/// A return type that can also represent a skipped call: `Result<T, E>` where `T: Skipped`.
#[diagnostic::on_unimplemented(
    message = "a function with #[distributed_lock] must return a `Result`, but `{Self}` is not one",
    label = "this type cannot carry a `LockError`",
    note = "write `Result<(), E>` or `Result<Option<T>, E>` where `E: From<lock_runtime::LockError>`"
)]
pub trait Skippable: Fallible {
    /// Converts the error into this type.
    fn from_lock_error(error: LockError) -> Self;
    /// The value of a call that was skipped because the lock is held.
    fn skipped() -> Self;
}

impl<T: Skipped, E: CarriesLockError> Skippable for Result<T, E> {
    fn from_lock_error(error: LockError) -> Self {
        Err(E::carry(error))
    }

    fn skipped() -> Self {
        Ok(T::skipped())
    }
}

/// An error type that can be made from a [`LockError`]. Every type with `From<LockError>`
/// implements this; the trait exists for its error message.
#[diagnostic::on_unimplemented(
    message = "the error type `{Self}` cannot be made from a `LockError`",
    label = "needs `{Self}: From<lock_runtime::LockError>`, or the option `error`",
    note = "for a type from another crate: add `error = |error| …` to the attribute, with a function or closure from `LockError` to `{Self}`",
    note = "for your own type: write `impl From<lock_runtime::LockError>` for it, or with thiserror a variant `Lock(#[from] lock_runtime::LockError)`"
)]
pub trait CarriesLockError {
    /// Converts the error.
    fn carry(error: LockError) -> Self;
}

#[diagnostic::do_not_recommend]
impl<E: From<LockError>> CarriesLockError for E {
    fn carry(error: LockError) -> Self {
        Self::from(error)
    }
}

/// Implemented for every `Result<T, E>`, even if `E` cannot be made from a `LockError`.
#[diagnostic::on_unimplemented(
    message = "a function with #[distributed_lock] must return a `Result`, but `{Self}` is not one",
    label = "this type cannot carry an error",
    note = "write `Result<T, E>`, where `E` is the type that `error` returns"
)]
pub trait Fallible: Sized {
    /// `T`
    type Value;
    /// `E`
    type Error;
    /// Converts `by`, which returns a `Result`, to a function that returns `Self`. The two types
    /// are identical, but generic code cannot prove that.
    fn refused(by: fn(LockError) -> Result<Self::Value, Self::Error>) -> fn(LockError) -> Self;
    /// `Ok(value)`
    fn success(value: Self::Value) -> Self;
    /// Returns the `Ok` value, or `None` for an error.
    fn value(&self) -> Option<&Self::Value>;
}

impl<T, E> Fallible for Result<T, E> {
    type Value = T;
    type Error = E;

    fn refused(by: fn(LockError) -> Self) -> fn(LockError) -> Self {
        by
    }

    fn success(value: T) -> Self {
        Ok(value)
    }

    fn value(&self) -> Option<&T> {
        self.as_ref().ok()
    }
}

/// `Result<T, E>` with `T: Skipped` and any `E`, for functions that set `error = …`.
#[diagnostic::on_unimplemented(
    message = "a function with #[distributed_lock] must return a `Result`, but `{Self}` is not one",
    label = "this type cannot carry an error",
    note = "write `Result<(), E>` or `Result<Option<T>, E>`, where `E` is the type that `error` returns"
)]
pub trait FallibleOrSkipped: Fallible {
    /// The value of a call that was skipped because the lock is held.
    fn skipped() -> Self;
}

impl<T: Skipped, E> FallibleOrSkipped for Result<T, E> {
    fn skipped() -> Self {
        Ok(T::skipped())
    }
}

/// Converts a `LockError` with the function that the user passed as `error = …`.
pub fn convert<E>(error: LockError, by: impl FnOnce(LockError) -> E) -> E {
    by(error)
}

/// Returns `Err(error)`. The generated code calls this instead of writing `Err(…)`, because a type
/// error there would quote the source of `core` if `rust-src` is installed.
pub fn failed<T, E>(error: E) -> Result<T, E> {
    Err(error)
}

/// The functions that create the return value of an annotated function whose body did not run.
///
/// The macro creates this struct in only one place, and gives that code the source span of the
/// return type. So if that type cannot carry a `LockError`, the compiler reports a single error,
/// which points to the type.
pub struct Returns<R> {
    pub(crate) refused: fn(LockError) -> R,
    /// Creates the output of a skipped call. `None` unless `on_conflict = "skip"`.
    pub(crate) skipped: Option<fn() -> R>,
}

/// Creates the [`Returns`] for `on_conflict = "fail"` and `"retry"`.
#[must_use]
pub const fn returns<R: Lockable>() -> Returns<R> {
    Returns {
        refused: R::from_lock_error,
        skipped: None,
    }
}

/// Creates the [`Returns`] for `on_conflict = "skip"`.
#[must_use]
pub const fn returns_or_skips<R: Skippable>() -> Returns<R> {
    Returns {
        refused: R::from_lock_error,
        skipped: Some(R::skipped),
    }
}

/// Like [`returns`], for functions that set `error = …`. `T` and `E` are separate parameters, so
/// that a return type other than `Result` causes a single compile error.
pub fn returns_by<R: Fallible<Value = T, Error = E>, T, E>(refused: fn(LockError) -> Result<T, E>) -> Returns<R> {
    Returns {
        refused: R::refused(refused),
        skipped: None,
    }
}

/// Like [`returns_or_skips`], for functions that set `error = …`.
pub fn returns_or_skips_by<R: FallibleOrSkipped<Value = T, Error = E>, T, E>(
    refused: fn(LockError) -> Result<T, E>,
) -> Returns<R> {
    Returns {
        refused: R::refused(refused),
        skipped: Some(R::skipped),
    }
}

/// Tells the compiler the return type of a body, in a branch that never runs.
#[allow(clippy::empty_loop, reason = "nothing calls it")]
pub const fn never<R>() -> R {
    loop {}
}
