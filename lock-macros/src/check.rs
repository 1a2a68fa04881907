//! Checks that the options are valid together and for this function. The checks are independent, so
//! that one error does not hide another.

use crate::args::{Args, Given};
use crate::compensation;
use crate::duration::{MIN_TTL, display};
use crate::error::Errors;
use crate::item::Item;
use crate::option_value::{Key as KeyOption, OnLost, Permits, Policy, Renew, Time};
use crate::placeholder_expr;
use crate::plan::{Key, LockOptions, OncePlan, Plan};
use crate::queue_check;
use crate::template;
use proc_macro2::{Span, TokenStream};
use std::collections::BTreeSet;
use std::time::Duration;
use syn::{Ident, LitStr, Type};

/// Runs all checks, and adds their findings to `errors`. The returned plan may be used only if
/// there are no errors.
pub(crate) fn check(args: Args, item: Option<&Item>, errors: &mut Errors) -> Option<Plan> {
    check_key_is_given(&args, errors);
    check_ttl(&args, errors);
    check_renew(&args, errors);
    check_max_hold(&args, errors);
    check_options_of_a_policy(&args, errors);
    check_fingerprint_needs_once(&args, errors);
    check_compensate_needs_abort(&args, errors);
    check_exclusive_options(&args, errors);
    if let Some(item) = item {
        check_output(item, errors);
        if let Some(list) = &args.key_list {
            placeholder_expr::reject_templates(list.at.clone(), item, errors);
        }
    }
    let queue = item.and_then(|item| queue_check::check(&args, item, errors));
    let formerly = match (&args.once, &queue) {
        (Some(_), None) => queue_check::former_paths(&args, errors),
        _ => Vec::new(),
    };
    let policy = args.policy();
    let keys = check_keys(args.keys, item, &args.variables, errors);
    let keys = args.key_list.map(|given| vec![Key::List(given.value)]).or(keys);
    let item = item?;
    let compensation = args
        .compensate
        .map(|given| compensation::check(&given.value, item, errors));
    Some(Plan {
        krate: args.krate.map(|given| given.value),
        options: LockOptions {
            policy,
            ttl: args.ttl.map(|given| given.value),
            wait: args.wait.map(|given| given.value),
            backoff: args.backoff.map(|given| given.value),
            renew: args.renew.map(|given| given.value),
            max_hold: args.max_hold.map(|given| given.value),
            hold_at_least: args.hold_at_least.map(|given| given.value),
            on_lost: args.on_lost.map_or(OnLost::Abort, |given| given.value),
            reentrant: args.reentrant.is_some_and(|given| given.value),
            shared: args.shared.is_some_and(|given| given.value),
            permits: args.permits.map(|given| given.value),
        },
        keys: keys?,
        manager: args.manager.map(|given| given.value),
        error: args.error.map(|given| given.value),
        compensation,
        once: args.once.map(|given| OncePlan {
            ttl: given.value,
            fingerprint: args.fingerprint.map(|given| given.value),
            formerly,
        }),
        queue,
    })
}

/// Returns the tokens and value of a duration option that is a literal, such as `"10s"`. Returns
/// `None` for an expression, which can only be checked at run time.
fn constant(given: Option<&Given<Time>>) -> Option<(&TokenStream, Duration)> {
    given.and_then(|given| given.value.constant().map(|duration| (&given.at, duration)))
}

fn check_key_is_given(args: &Args, errors: &mut Errors) {
    if !args.has("key") && !args.has("keys") {
        errors.at(
            Span::call_site(),
            "`key` is missing: name the resource to lock, for example `#[distributed_lock(key = \"order:<id>\")]`",
        );
    }
    if args.has("key") && args.has("keys") {
        errors.at(
            later(args, ["key", "keys"]),
            "`key` and `keys` cannot be combined: list all keys as templates in `key`, or pass them all as a \
             collection in `keys`",
        );
    }
}

/// Reports a `ttl` below 100 ms, because the lease could expire before a renewal reaches the
/// server.
fn check_ttl(args: &Args, errors: &mut Errors) {
    if let Some((at, ttl)) = constant(args.ttl.as_ref())
        && ttl < MIN_TTL
    {
        let ttl = display(ttl);
        let shortest = display(MIN_TTL);
        let message =
            format!("a `ttl` of {ttl} is too short to renew the lease in time: write at least \"{shortest}\"");
        errors.over(at, message);
    }
}

/// Reports a `renew` above half of the `ttl`, which leaves no time to retry a failed renewal.
/// Without a `ttl` option, this is checked at run time.
fn check_renew(args: &Args, errors: &mut Errors) {
    if let Some((_, ttl)) = constant(args.ttl.as_ref())
        && let Some(Given { at, value }) = &args.renew
        && let Renew::Every(Time::Constant(every)) = value
        && *every > ttl / 2
    {
        let half = display(ttl / 2);
        errors.over(
            at,
            format!(
                "the `renew` interval is more than half of `ttl`, so one failed renewal could lose the lease: write \
                 `renew = \"{half}\"` or less, or leave `renew` out"
            ),
        );
    }
}

fn check_max_hold(args: &Args, errors: &mut Errors) {
    if let (Some((_, ttl)), Some((at, max_hold))) = (constant(args.ttl.as_ref()), constant(args.max_hold.as_ref()))
        && max_hold < ttl
    {
        let ttl = display(ttl);
        let message =
            format!("`max_hold` must not be shorter than `ttl`: write at least `max_hold = \"{ttl}\"`, or lower `ttl`");
        errors.over(at, message);
    }
}

/// Reports options that have no effect with the chosen `on_conflict` policy.
fn check_options_of_a_policy(args: &Args, errors: &mut Errors) {
    let written = match &args.on_conflict {
        Some(given) => format!("`on_conflict = {}`", given.at),
        // `on_conflict` has an invalid value, which the parser has already reported.
        None if args.has("on_conflict") => return,
        None => "the default `on_conflict = \"fail\"`".to_owned(),
    };
    for name in &args.written {
        let (of, problem, advice) = match name.to_string().as_str() {
            "wait" | "backoff" => (
                Policy::Retry,
                format!("has no effect with {written}, which never waits"),
                "write `on_conflict = \"retry\"`",
            ),
            "delay" | "attempts" | "coalesce" => (
                Policy::Queue,
                format!("only applies to queued jobs, so it has no effect with {written}"),
                "write `on_conflict = \"queue\"`",
            ),
            "formerly" if !args.has("once") => (
                Policy::Queue,
                "only applies to queued jobs and cached results".to_owned(),
                "use it with `on_conflict = \"queue\"` or `once`",
            ),
            _ => continue,
        };
        if args.policy() != of {
            let message = format!("`{name}` {problem}: {advice}, or leave `{name}` out");
            errors.at(name.span(), message);
        }
    }
}

fn check_fingerprint_needs_once(args: &Args, errors: &mut Errors) {
    if let Some(name) = args.written.iter().find(|name| *name == "fingerprint")
        && !args.has("once")
    {
        errors.at(
            name.span(),
            "`fingerprint` has no effect without `once`: add `once = \"24h\"`, or leave `fingerprint` out",
        );
    }
}

fn check_compensate_needs_abort(args: &Args, errors: &mut Errors) {
    if let (Some(on_lost), Some(_)) = (&args.on_lost, &args.compensate)
        && on_lost.value == OnLost::Continue
    {
        errors.at(
            later(args, ["on_lost", "compensate"]),
            "`compensate` runs only after the body is aborted, but `on_lost = \"continue\"` never aborts the body: \
             remove one of the two options",
        );
    }
}

/// Returns the span of whichever of the two options comes later in the attribute.
fn later(args: &Args, options: [&str; 2]) -> Span {
    let later = args
        .written
        .iter()
        .rfind(|name| options.iter().any(|option| name == option));
    later.map_or_else(Span::call_site, Ident::span)
}

/// The pairs of options that cannot be combined, with their error messages.
const EXCLUSIVE: [([&str; 2], &str); 11] = [
    (
        ["once", "keys"],
        "`once` needs a single key, not a list: move `once` to a wrapper function with its own key, as in \
         `#[distributed_lock(key = \"transfer:<request_id>\", once = \"24h\")]`",
    ),
    (
        ["on_conflict", "keys"],
        "`on_conflict = \"queue\"` needs one key, because jobs are ordered per key: replace `keys` with a single `key`, or write `on_conflict = \"retry\"`",
    ),
    (
        ["shared", "permits"],
        "`shared` allows any number of holders, but `permits` limits their number: remove one of them",
    ),
    (
        ["once", "key"],
        "`once` needs a single key, not a list: move `once` to a wrapper function with its own key, as in \
         `#[distributed_lock(key = \"transfer:<request_id>\", once = \"24h\")]`",
    ),
    (
        ["once", "on_conflict"],
        "`once` cannot be combined with `on_conflict = \"queue\"`, because a queued call has no result to cache: \
         write `on_conflict = \"retry\"`, or leave `once` out",
    ),
    (
        ["once", "shared"],
        "`shared` lets several calls run, but with `once` only one call runs and the others get its result: remove one \
         of the two options",
    ),
    (
        ["once", "permits"],
        "`permits` lets several calls run, but with `once` only one call runs and the others get its result: remove \
         one of the two options",
    ),
    (
        ["once", "reentrant"],
        "`once` cannot be combined with `reentrant`, because a nested call would produce a second result to cache for the same key: remove one of the two options",
    ),
    (
        ["on_conflict", "key"],
        "`on_conflict = \"queue\"` needs one key, because jobs are ordered per key: replace the list with a single key, or write `on_conflict = \"retry\"`",
    ),
    (
        ["on_conflict", "shared"],
        "`on_conflict = \"queue\"` cannot be combined with `shared`, because jobs with the same key run one after the other: write \
         `on_conflict = \"retry\"`, or leave `shared` out",
    ),
    (
        ["on_conflict", "permits"],
        "`on_conflict = \"queue\"` cannot be combined with `permits`, because jobs with the same key run one after the other: write \
         `on_conflict = \"retry\"`, or leave `permits` out",
    ),
];

fn check_exclusive_options(args: &Args, errors: &mut Errors) {
    let is_used = |option: &str| match option {
        "key" => args.keys.len() > 1,
        "keys" => args.key_list.is_some(),
        "on_conflict" => args.policy() == Policy::Queue,
        "shared" => args.shared.as_ref().is_some_and(|given| given.value),
        // `permits = 1` is an exclusive lock, so it can be combined with `once` and `"queue"`.
        "permits" => args
            .permits
            .as_ref()
            .is_some_and(|given| !matches!(given.value, Permits::Number(1))),
        "reentrant" => args.reentrant.as_ref().is_some_and(|given| given.value),
        "once" => args.once.is_some(),
        _ => false,
    };
    for (options, message) in EXCLUSIVE {
        if options.into_iter().all(is_used) {
            errors.at(later(args, options), message);
        }
    }
}

/// Reports return types that are certainly not a `Result`. Any other type may be an alias for a
/// `Result`, which a macro cannot see, so it is left to the compiler.
fn check_output(item: &Item, errors: &mut Errors) {
    let name = &item.sig.ident;
    let example = "write `-> Result<T, E>`, where `E: From<LockError>`";
    match &item.body.output {
        None => errors.at(
            name.span(),
            format!(
                "`{name}` returns nothing, so it cannot return a lock error: write `-> Result<(), E>`, where `E: \
                From<LockError>`"
            ),
        ),
        Some(Type::Tuple(unit)) if unit.elems.is_empty() => errors.over(
            unit,
            format!(
                "`{name}` returns `()`, so it cannot return a lock error: write `-> Result<(), E>`, where `E: \
                From<LockError>`"
            ),
        ),
        Some(Type::Never(never)) => errors.over(
            never,
            format!("`{name}` never returns, so it cannot return a lock error: {example}"),
        ),
        Some(_) => {}
    }
}

/// Checks all keys. Returns `None` if any of them is invalid.
fn check_keys(keys: Vec<KeyOption>, item: Option<&Item>, used: &[Ident], errors: &mut Errors) -> Option<Vec<Key>> {
    let mut templates = BTreeSet::new();
    let checked: Vec<Option<Key>> = keys
        .into_iter()
        .map(|key| match key {
            KeyOption::Expression(expr) => Some(Key::Expression(expr)),
            KeyOption::Template(literal) if !templates.insert(literal.value()) => {
                let template = literal.value();
                let message = format!("the key `{template}` is listed twice: remove the duplicate");
                errors.over(literal, message);
                None
            }
            KeyOption::Template(literal) => check_template(&literal, item, used, errors),
        })
        .collect();
    let keys: Option<Vec<Key>> = checked.into_iter().collect();
    keys.filter(|keys| !keys.is_empty())
}

/// Parses a key template and resolves its placeholders. `used` lists the variables that appear in
/// the attribute's options.
fn check_template(literal: &LitStr, item: Option<&Item>, used: &[Ident], errors: &mut Errors) -> Option<Key> {
    if !literal.suffix().is_empty() {
        errors.over(
            literal,
            "a key cannot have a suffix after its closing quote: remove the suffix",
        );
        return None;
    }
    let parts = match template::parse(&literal.value()) {
        Ok(parts) => parts,
        Err(problems) => {
            for problem in problems {
                errors.over(literal, problem);
            }
            return None;
        }
    };
    let item = item?;
    for mistaken in placeholder_expr::mistaken_placeholders(&parts, item, used) {
        errors.over(literal, mistaken);
    }
    let parts = placeholder_expr::resolve(parts, literal, item, errors)?;
    Some(Key::Template(literal.clone(), parts))
}

#[cfg(test)]
mod tests {
    use crate::error::Errors;
    use crate::{args, check, item};
    use proc_macro2::TokenStream;
    use quote::quote;

    fn on(options: TokenStream, function: TokenStream) -> Vec<String> {
        let mut errors = Errors::new();
        let args = args::parse(options, &mut errors);
        let item = item::parse(function, &mut errors);
        let plan = check::check(args, item.as_ref(), &mut errors);
        let messages = errors.messages();
        assert!(
            !messages.is_empty() || plan.is_some(),
            "no plan, and no message says why"
        );
        messages
    }

    fn options(options: TokenStream) -> Vec<String> {
        on(
            options,
            quote!(
                async fn ship(id: u64, r#type: &str) -> Result<(), E> {
                    body
                }
            ),
        )
    }

    fn function(function: TokenStream) -> Vec<String> {
        on(quote!(key = "k"), function)
    }

    #[track_caller]
    fn one(messages: &[String], expected: &str) {
        assert!(
            matches!(messages, [message] if message.contains(expected)),
            "{messages:?}"
        );
    }

    #[test]
    fn valid_options_are_accepted() {
        for tokens in [
            quote!(key = "k:<id>/<type>|<r#type>"),
            quote!(key = "k", ttl = "100ms", renew = "50ms", max_hold = "100ms"),
            quote!(key = "k", renew = "1h", max_hold = "1ms"),
            quote!(key = "k", on_conflict = "retry", wait = "1s", backoff = "1ms..1ms"),
            quote!(key = "k", on_lost = "abort", compensate = undo(id)),
            quote!(key = "k", on_lost = "continue"),
            // These braces are valid Redis Cluster hash tags, not mistyped placeholders.
            quote!(key = "{shop}:<id>"),
            quote!(key = "{id}:<id>", error = refuse),
            quote!(key = "{type}:<id>", manager = r#type.locks),
            quote!(key = "{<id>}:{}{"),
            quote!(key = ["a:<id>", "b:<type>", name()], shared, reentrant),
            quote!(
                key = ["a"],
                once = "1h",
                shared = false,
                permits = 1,
                reentrant = false,
                on_conflict = "skip"
            ),
            quote!(key = "k", permits = MAX, reentrant),
        ] {
            assert!(
                options(tokens.clone()).is_empty(),
                "{tokens}: {:?}",
                options(tokens.clone())
            );
        }
    }

    #[test]
    fn contradictory_options_are_rejected() {
        one(&options(quote!()), "`key` is missing");
        one(&options(quote!(key = "k", ttl = "99ms")), "at least \"100ms\"");
        one(
            &options(quote!(key = "k", ttl = "10s", renew = "5001ms")),
            "`renew = \"5s\"`",
        );
        one(
            &options(quote!(key = "k", ttl = "10s", max_hold = "9s")),
            "`max_hold = \"10s\"`",
        );
        one(
            &options(quote!(key = "k", wait = "1s")),
            "`wait` has no effect with the default `on_conflict = \"fail\"`",
        );
        one(
            &options(quote!(key = "k", backoff = "1ms..2ms", on_conflict = "skip")),
            "`backoff` has no effect with `on_conflict = \"skip\"`",
        );
        one(
            &options(quote!(key = "k", on_lost = "continue", compensate = undo())),
            "never aborts",
        );
    }

    #[test]
    fn mutually_exclusive_options_are_rejected() {
        for (tokens, expected) in [
            (quote!(key = "k", shared, permits = 2), "any number of holders"),
            (quote!(key = "k", shared, permits = MAX), "any number of holders"),
            (quote!(key = ["a", "b"], once = "1h"), "`once` needs a single key"),
            (quote!(key = "k", once = "1h", shared), "others get its result"),
            (quote!(key = "k", once = "1h", permits = 2), "others get its result"),
            (quote!(key = "k", once = "1h", reentrant), "nested call"),
            (quote!(key = "k", coalesce), "write `on_conflict = \"queue\"`"),
            (
                quote!(key = "k", once = "1h", on_conflict = "queue"),
                "has no result to cache",
            ),
            (quote!(key = ["a", "b"], on_conflict = "queue"), "needs one key"),
            (quote!(key = "k", on_conflict = "queue", shared), "one after the other"),
            (
                quote!(key = "k", on_conflict = "queue", permits = 2),
                "one after the other",
            ),
        ] {
            let function = quote!(
                async fn ship() -> R {}
            );
            one(&on(tokens, function), expected);
        }
    }

    #[test]
    fn each_key_of_list_is_checked() {
        let messages = options(quote!(key = ["a:<idd>", "b:{id}", "", "<id><type>", "c", "c"]));
        let expected = [
            "did you mean `id`",
            "write `<id>`",
            "is empty",
            "separate the placeholders",
            "the key `c` is listed twice: remove the duplicate",
        ];
        assert_eq!(messages.len(), expected.len(), "{messages:?}");
        for (message, expected) in messages.iter().zip(expected) {
            assert!(message.contains(expected), "{messages:?}");
        }
    }

    #[test]
    fn one_mistake_causes_one_error() {
        one(&options(quote!(key = 7)), "is not a key");
        one(
            &options(quote!(key = "k", on_conflict = "rety", wait = "1s")),
            "did you mean `retry`",
        );
        one(
            &options(quote!(key = "k", ttl = "soon", renew = "1h", max_hold = "1ms")),
            "is not a duration",
        );
    }

    #[test]
    fn placeholders_must_name_parameters() {
        one(
            &options(quote!(key = "k:<idd>")),
            "did you mean `id`? The available parameters are `id` and `type`",
        );
        one(&options(quote!(key = "k:<self.id>")), "uses `self`");
        one(
            &on(
                quote!(key = "k:<id>"),
                quote!(
                    async fn ship() -> R {
                        body
                    }
                ),
            ),
            "the function has none",
        );
        let patterns = quote!(
            async fn ship(Point { x, y: Some(deep) }: Point, _: u8, (a, b @ (c, ..)): T, mut d: u8, ref e: u8) -> R {}
        );
        assert!(on(quote!(key = "<x>:<deep>:<a>:<b>:<c>:<d>:<e>"), patterns).is_empty());
    }

    #[test]
    fn unsupported_signatures_are_rejected() {
        one(
            &function(quote!(
                fn ship() -> R {
                    body
                }
            )),
            "is not async",
        );
        one(
            &function(quote!(
                const fn ship() -> R {
                    body
                }
            )),
            "a `const fn` cannot acquire a lock",
        );
        one(
            &function(quote!(
                async fn ship() -> R;
            )),
            "has no body",
        );
        one(
            &function(quote!(
                async unsafe extern "C" fn ship(id: u8, ...) -> R {
                    body
                }
            )),
            "variadic",
        );
        one(
            &function(quote!(
                async fn ship() {
                    body
                }
            )),
            "returns nothing",
        );
        one(
            &function(quote!(
                async fn ship() -> () {
                    body
                }
            )),
            "returns `()`",
        );
        one(
            &function(quote!(
                async fn ship() -> ! {
                    body
                }
            )),
            "never returns",
        );
        assert_eq!(
            function(quote!(
                fn ship() -> R;
            ))
            .len(),
            2
        );
    }

    #[test]
    fn compensation_cannot_use_mutably_borrowed_parameter() {
        let exclusive = quote!(
            async fn ship(a: &mut u8, b: (&mut u8), c: &u8, d: u8) -> R {
                body
            }
        );
        assert_eq!(
            on(quote!(key = "k", compensate = undo(a, *b, c, d)), exclusive.clone()).len(),
            2
        );
        assert!(on(quote!(key = "k", compensate = undo(x.a, a::b, c, d)), exclusive).is_empty());
        for receiver in [quote!(&mut self), quote!(self: &mut Self)] {
            one(
                &on(
                    quote!(key = "k", compensate = self.undo()),
                    quote!(async fn ship(#receiver) -> R {}),
                ),
                "`self` is a `&mut` and cannot be cloned",
            );
        }
    }

    /// Both functions also lack a return type, which must not be reported as a second error.
    #[test]
    fn const_or_variadic_function_causes_only_one_error() {
        one(
            &function(quote!(
                const async fn ship() {}
            )),
            "a `const fn` cannot acquire a lock",
        );
        one(
            &function(quote!(
                async unsafe extern "C" fn ship(id: u8, ...) {}
            )),
            "variadic",
        );
    }

    #[test]
    fn non_empty_tuple_return_type_is_accepted() {
        assert!(
            function(quote!(
                async fn ship() -> (A, B) {}
            ))
            .is_empty()
        );
    }

    #[test]
    fn placeholder_written_with_braces_is_rejected() {
        for (key, written, suggestion) in [
            ("order:{id}", "`{id}`", "write `<id>`"),
            ("order:${id}", "`${id}`", "write `<id>`"),
            ("order#{id}", "`#{id}`", "write `<id>`"),
            ("order:{{ id }}", "`{ id }`", "write `<id>`"),
            ("order:{id:?}", "`{id:?}`", "write `<id>`"),
            ("order:{type.len()}:<id>", "`{type.len()}`", "write `<type.len()>`"),
        ] {
            let messages = options(quote!(key = #key));
            one(&messages, written);
            one(&messages, suggestion);
        }
        // This key has no placeholder, so `{id}` is a mistake even though `compensate` uses `id`.
        one(
            &options(quote!(key = "order:{id}", compensate = undo(id))),
            "write `<id>`",
        );
        let method = quote!(
            async fn ship(&self) -> Result<(), E> {}
        );
        one(
            &on(quote!(key = "{self.id}", manager = self.locks), method),
            "write `<self.id>`",
        );
    }
}
