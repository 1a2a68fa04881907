//! The `#[distributed_lock]` attribute. Use it through `lock-runtime`, which re-exports it.
//!
//! `args` parses the options and `item` the function. `check` validates both and returns a `Plan`.
//! `expand` generates the code from that plan.
//!
//! For `on_conflict = "queue"`, `param_attributes` parses `#[state]` and `#[serde(…)]`,
//! `queue_check` checks that a worker can call the function, and `queue_expand` generates the code
//! for the worker.
//!
//! The modules use `proc_macro2` instead of `proc_macro`, which is not available in unit tests.

#![cfg_attr(
    test,
    allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "a test may")
)]

mod args;
mod async_trait;
mod body;
mod borrowed_types;
mod check;
mod compensation;
mod drop_order;
mod duration;
mod erased_return_type;
mod error;
mod expand;
mod item;
mod macro_panic;
mod option_value;
mod param_attributes;
mod params;
mod patterns;
mod placeholder_expr;
mod plan;
mod queue_check;
mod queue_expand;
mod suggest;
mod syntax;
mod template;
mod tokens;
mod used_variables;

#[cfg(test)]
mod tests;

use error::Errors;

/// ---
///
/// This attribute is defined in `lock-macros`. Use it through `lock_runtime`, which documents it.
#[proc_macro_attribute]
pub fn distributed_lock(args: proc_macro::TokenStream, item: proc_macro::TokenStream) -> proc_macro::TokenStream {
    let args = args.into();
    macro_panic::guarded(item.into(), |item| attribute(args, item)).into()
}

/// Expands the attribute. On errors, returns them together with the original function.
fn attribute(args: proc_macro2::TokenStream, item: proc_macro2::TokenStream) -> proc_macro2::TokenStream {
    let mut errors = Errors::new();
    let args = args::parse(args, &mut errors);
    let function = item::parse(item.clone(), &mut errors);
    let plan = check::check(args, function.as_ref(), &mut errors);
    match (errors.finish(), plan, function) {
        (Ok(()), Some(plan), Some(function)) => expand::expand(&plan, &function),
        // `check` returned neither a plan nor an error, which is a bug. Fail the build instead of
        // silently emitting a function without a lock.
        (Ok(()), _, _) => macro_panic::bug("the validation failed without reporting an error", &item),
        (Err(mut tokens), _, _) => {
            tokens.extend(param_attributes::without(item));
            tokens
        }
    }
}
