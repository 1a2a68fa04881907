//! `on_conflict = "replace"` needs one exclusive lock, which is the first of its call.

use super::later;
use crate::args::Args;
use crate::error::Errors;
use crate::option_value::Policy;

pub(super) fn check(args: &Args, errors: &mut Errors) {
    if !matches!(args.policy(), Policy::Replace) {
        return;
    }
    if args.lower_span.is_some() {
        errors.at(
            later(args, ["on_conflict"; 2]),
            "`on_conflict = \"replace\"` must see each call as it arrives: move this attribute to the top",
        );
    }
    for name in &args.written {
        let problem = match name.to_string().as_str() {
            "key" if args.keys.len() < 2 => continue,
            "shared" if args.shared.as_ref().is_some_and(|given| !given.value) => continue,
            "key" | "keys" => "a call is the newest for one key: lock the others in a second attribute below",
            "shared" | "permits" => "it stops the only holder: move the option to a second attribute below",
            "once" => "a repeat would cancel the call whose result it wants: write `on_conflict = \"retry\"`",
            "hold_at_least" => "the newest call would wait for a cancelled one: leave the option out",
            "on_timeout" | "on_unavailable" => "the newest call must run alone, or fail: leave the option out",
            _ => continue,
        };
        let list = if name == "key" { "a list in " } else { "" };
        let message = format!("{list}`{name}` cannot be combined with `on_conflict = \"replace\"`, because {problem}");
        errors.at(name.span(), message);
    }
}
