//! The checked options: the input of `expand`.

use crate::option_value::{OnLost, Permits, Policy, Renew, Time, Wait};
use proc_macro2::{Span, TokenStream};
use std::time::Duration;
use syn::{Expr, ExprPath, Ident, LitStr, Path, Type};

/// All that the expansion needs, except for the function.
pub(crate) struct Plan {
    /// `None`: `::lock_runtime`
    pub(crate) krate: Option<Path>,
    pub(crate) options: LockOptions,
    /// At least one.
    pub(crate) keys: Vec<Key>,
    pub(crate) manager: Option<Expr>,
    /// The option `error`. `None`: `From`
    pub(crate) error: Option<Expr>,
    pub(crate) compensation: Option<Compensation>,
    pub(crate) once: Option<OncePlan>,
    /// `Some` with `on_conflict = "queue"`.
    pub(crate) queue: Option<QueuePlan>,
}

/// The options of the lock.
pub(crate) struct LockOptions {
    pub(crate) policy: Policy,
    pub(crate) ttl: Option<Time>,
    pub(crate) wait: Option<Wait>,
    pub(crate) backoff: Option<(Duration, Duration)>,
    pub(crate) renew: Option<Renew>,
    pub(crate) max_hold: Option<Time>,
    pub(crate) hold_at_least: Option<Time>,
    pub(crate) on_lost: OnLost,
    pub(crate) reentrant: bool,
    pub(crate) shared: bool,
    pub(crate) permits: Option<Permits>,
}

/// One lock of the option `key`.
pub(crate) enum Key {
    /// The template as written, and its parts.
    Template(LitStr, Vec<KeyPart>),
    Expression(Expr),
}

/// A part of a template.
pub(crate) enum KeyPart {
    Literal(String),
    /// An expression that borrows the value.
    Value(TokenStream),
}

/// The option `compensate`, and the parameters in it.
pub(crate) struct Compensation {
    pub(crate) call: TokenStream,
    /// The span for errors about its type.
    pub(crate) span: Span,
    /// The parameters to clone before the body starts: the name in the call, and the name of the clone. They differ only for `self`,
    /// because no variable can be called `self`.
    pub(crate) kept: Vec<(Ident, Ident)>,
    /// The token `reason`, if the call uses it.
    pub(crate) reason: Option<Ident>,
}

/// The options for remembered results.
pub(crate) struct OncePlan {
    /// The option `once`: how long a result is remembered.
    pub(crate) ttl: Time,
    pub(crate) fingerprint: Option<Expr>,
    pub(crate) formerly: Vec<LitStr>,
}

/// The options for stored calls.
pub(crate) struct QueuePlan {
    /// The span of `"queue"`, for errors about the conditions of this policy.
    pub(crate) policy_span: Span,
    pub(crate) delay: Time,
    pub(crate) attempts: u32,
    /// The option `formerly`.
    pub(crate) formerly: Vec<LitStr>,
    /// All parameters, in the order of the signature.
    pub(crate) arguments: Vec<Argument>,
}

/// The source of an argument of a stored call.
pub(crate) enum Argument {
    /// `#[state]`: the worker's value of this type.
    State(Box<Type>),
    /// The stored value.
    Stored(Box<Stored>),
}

/// A parameter whose value is stored.
pub(crate) struct Stored {
    pub(crate) name: Ident,
    pub(crate) ty: Type,
    /// The names in earlier versions of the program.
    pub(crate) aliases: Vec<LitStr>,
    pub(crate) default: Option<Missing>,
}

/// The value of a parameter that is missing in a stored call.
pub(crate) enum Missing {
    /// `#[serde(default)]`, with the span of `default`.
    Default(Span),
    /// `#[serde(default = "path")]`
    Path(ExprPath),
}
