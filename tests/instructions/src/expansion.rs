//! Expands the attribute repeatedly: `expansion <kind> <count>`.
#![allow(dead_code, reason = "the modules have more than is called here")]

use std::hint::black_box;
use std::process::ExitCode;
use std::str::FromStr;

use proc_macro2::TokenStream;

use error::Errors;

// A proc-macro crate cannot export functions, so its modules are included by path. They must be at
// the crate root, because they import each other through `crate::`.
#[path = "../../../lock-macros/src/args.rs"]
mod args;
#[path = "../../../lock-macros/src/async_trait.rs"]
mod async_trait;
#[path = "../../../lock-macros/src/body.rs"]
mod body;
#[path = "../../../lock-macros/src/borrowed_types.rs"]
mod borrowed_types;
#[path = "../../../lock-macros/src/check.rs"]
mod check;
#[path = "../../../lock-macros/src/compensation.rs"]
mod compensation;
#[path = "../../../lock-macros/src/drop_order.rs"]
mod drop_order;
#[path = "../../../lock-macros/src/duration.rs"]
mod duration;
#[path = "../../../lock-macros/src/erased_return_type.rs"]
mod erased_return_type;
#[path = "../../../lock-macros/src/error.rs"]
mod error;
#[path = "../../../lock-macros/src/expand.rs"]
mod expand;
#[path = "../../../lock-macros/src/item.rs"]
mod item;
#[path = "../../../lock-macros/src/option_value.rs"]
mod option_value;
#[path = "../../../lock-macros/src/param_attributes.rs"]
mod param_attributes;
#[path = "../../../lock-macros/src/params.rs"]
mod params;
#[path = "../../../lock-macros/src/patterns.rs"]
mod patterns;
#[path = "../../../lock-macros/src/placeholder_expr.rs"]
mod placeholder_expr;
#[path = "../../../lock-macros/src/plan.rs"]
mod plan;
#[path = "../../../lock-macros/src/queue_check/mod.rs"]
mod queue_check;
#[path = "../../../lock-macros/src/queue_expand.rs"]
mod queue_expand;
#[path = "../../../lock-macros/src/suggest.rs"]
mod suggest;
#[path = "../../../lock-macros/src/syntax.rs"]
mod syntax;
#[path = "../../../lock-macros/src/template.rs"]
mod template;
#[path = "../../../lock-macros/src/tokens.rs"]
mod tokens;
#[path = "../../../lock-macros/src/used_variables.rs"]
mod used_variables;

/// The options and the function of each kind.
fn input(kind: &str) -> Option<(&'static str, &'static str)> {
    match kind {
        "plain" => Some((
            "key = \"order:<id>\"",
            "pub async fn ship(id: u64) -> Result<Shipment, ShopError> { load(id).await?.ship().await }",
        )),
        "full" => Some((
            "key = \"order:<order.id>:<line>\", ttl = \"10s\", on_conflict = \"retry\", wait = \"5s\", \
             backoff = \"20ms..1s\", renew = \"2s\", max_hold = \"1m\", hold_at_least = \"1s\", \
             compensate = refund(line, &reason), reentrant, manager = self.locks",
            "pub async fn ship(&self, order: Order, line: u64, (a, b): (u8, u8)) -> Result<Shipment, ShopError> { \
             for part in order.parts(line) { self.load(part, a, b).await?; } self.ship(order).await }",
        )),
        _ => None,
    }
}

/// Does what the attribute does for valid input.
fn expanded(options: TokenStream, function: TokenStream) -> Option<TokenStream> {
    let mut errors = Errors::new();
    let args = args::parse(options, &mut errors);
    let item = item::parse(function, &mut errors);
    let plan = check::check(args, item.as_ref(), &mut errors);
    errors.finish().ok()?;
    Some(expand::expand(&plan?, &item?))
}

fn main() -> ExitCode {
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    let [kind, count] = &arguments[..] else {
        return ExitCode::FAILURE;
    };
    let (Some((options, function)), Ok(count)) = (input(kind), count.parse::<u64>()) else {
        return ExitCode::FAILURE;
    };
    let (Ok(options), Ok(function)) = (TokenStream::from_str(options), TokenStream::from_str(function)) else {
        return ExitCode::FAILURE;
    };
    for _ in 0..count {
        if black_box(expanded(options.clone(), function.clone())).is_none() {
            return ExitCode::FAILURE;
        }
    }
    ExitCode::SUCCESS
}
