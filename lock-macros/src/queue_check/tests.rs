//! Tests of the checks for `on_conflict = "queue"`.

use crate::error::Errors;
use crate::plan::{Argument, Missing};
use crate::{args, check, item};
use proc_macro2::TokenStream;
use quote::{ToTokens, quote};
use std::time::Duration;

fn on(options: TokenStream, function: TokenStream) -> Vec<String> {
    let mut errors = Errors::new();
    let args = args::parse(options, &mut errors);
    let item = item::parse(function, &mut errors);
    let plan = crate::stack::check(args, Vec::new(), item.as_ref(), &mut errors);
    let messages = errors.messages();
    assert!(
        !messages.is_empty() || plan.is_some_and(|plan| plan.queue.is_some()),
        "there is no queue plan, and no error says why"
    );
    messages
}

fn parameters(parameters: TokenStream) -> Vec<String> {
    on(
        quote!(key = "k", on_conflict = "queue"),
        quote!(async fn ship(#parameters) -> R { body }),
    )
}

fn function(function: TokenStream) -> Vec<String> {
    on(quote!(key = "k", on_conflict = "queue"), function)
}

#[track_caller]
fn one(messages: &[String], expected: &str) {
    assert!(
        matches!(messages, [message] if message.contains(expected)),
        "{messages:?}"
    );
}

#[test]
fn valid_parameters_are_accepted() {
    for tokens in [
        quote!(),
        quote!(id: u64, mut note: String, _unused: Vec<u8>, r#type: (u8, Box<[Order]>)),
        quote!(mark: PhantomData<&'static str>, call: PhantomData<fn(&str) -> &u8>),
        // This may be the user's own type, which is `Sized`.
        quote!(#[state] path: &Path),
        quote!(self: &shop::Orders<Pg>, note: &str, items: &[u8], #[state] mail: &(dyn Mail + Send)),
        quote!(#[state] db: &Db, #[state] _: &Clock, #[state] (a, _): &(u8, u8), #[state] all: &Arc<dyn All + Send + Sync>),
        quote!(#[serde(default)] a: u8, #[serde(default = "f")] b: u8, #[serde(default = "<u8 as F>::f::<8>", alias = "z")] c: u8),
        quote!(#[serde(alias = "x", alias = "y")] #[serde(alias = "z")] #[serde()] a: u8),
    ] {
        let messages = parameters(tokens.clone());
        assert!(messages.is_empty(), "{tokens}: {messages:?}");
    }
}

#[test]
fn plan_keeps_options_and_parameters_as_written() {
    let mut errors = Errors::new();
    let read = args::parse(
        quote!(
            key = "k",
            on_conflict = "queue",
            retry_delay = "2m",
            attempts = 7u32,
            formerly = "shop::r#mod::send"
        ),
        &mut errors,
    );
    let function = quote!(
        async fn ship(#[state] db: &(Db), #[serde(alias = "x", default = "a::f")] r#type: u8, n: u8) -> R {}
    );
    let item = item::parse(function, &mut errors);
    let queue = check::check(read, item.as_ref(), &mut errors).and_then(|plan| plan.queue);
    assert_eq!(errors.messages(), [""; 0]);
    let queue = queue.expect("it is stored");
    assert_eq!(
        (queue.retry_delay.constant(), queue.attempts),
        (Some(Duration::from_secs(120)), 7)
    );
    assert_eq!(queue.formerly[0].value(), "shop::r#mod::send");
    let [Argument::State(ty), Argument::Stored(first), Argument::Stored(second)] = queue.arguments.as_slice() else {
        panic!("one state and two stored arguments");
    };
    assert_eq!(ty.to_token_stream().to_string(), "Db");
    assert_eq!(first.name, "r#type");
    assert_eq!(first.aliases[0].value(), "x");
    assert!(matches!(&first.default, Some(Missing::Path(path)) if path.to_token_stream().to_string() == "a :: f"));
    assert!(second.aliases.is_empty() && second.default.is_none());
}

#[test]
fn defaults_are_one_second_delay_and_twenty_attempts() {
    let mut errors = Errors::new();
    let read = args::parse(quote!(key = "k", on_conflict = "queue"), &mut errors);
    let item = item::parse(
        quote!(
            async fn ship() -> R {}
        ),
        &mut errors,
    );
    let queue = check::check(read, item.as_ref(), &mut errors).and_then(|plan| plan.queue);
    assert_eq!(errors.messages(), [""; 0]);
    let queue = queue.expect("it is stored");
    assert_eq!(
        (queue.retry_delay.constant(), queue.attempts),
        (Some(Duration::from_secs(1)), 20)
    );
}

#[test]
fn other_policies_have_no_queue_plan() {
    let plain = quote!(
        async fn ship(id: &u64) -> R {}
    );
    for options in [quote!(key = "k"), quote!(key = "k", on_conflict = "skip")] {
        let mut errors = Errors::new();
        let read = args::parse(options, &mut errors);
        let item = item::parse(plain.clone(), &mut errors);
        let plan = check::check(read, item.as_ref(), &mut errors);
        assert_eq!(errors.messages(), [""; 0]);
        assert!(plan.is_some_and(|plan| plan.queue.is_none()));
    }
    let marked = quote!(
        async fn ship(#[state] db: &Db, #[serde(default)] id: u64) -> R {}
    );
    let messages = on(quote!(key = "k", on_conflict = "skip"), marked.clone());
    assert_eq!(messages.len(), 2, "{messages:?}");
    assert!(messages[0].contains("`#[state]` on a parameter works only with `once` or `on_conflict = \"queue\"`"));
    // If the policy is misspelled, `#[state]` and `#[serde]` cause no additional errors.
    one(
        &on(quote!(key = "k", on_conflict = "queu"), marked),
        "did you mean `queue`",
    );
}

#[test]
fn invalid_or_misplaced_queue_options_are_rejected() {
    let ship = || {
        quote!(
            async fn ship() -> R {}
        )
    };
    for (options, expected) in [
        (
            quote!(wait = "1s"),
            "`wait` has no effect with `on_conflict = \"queue\"`, which never waits",
        ),
        (quote!(backoff = "1ms..2ms"), "`backoff` has no effect"),
        (quote!(attempts = 0), "at least `attempts = 1`"),
        (quote!(attempts = 4294967296), "at most 4294967295"),
        (quote!(attempts = 99999999999999999999), "at most 4294967295"),
        (quote!(attempts = "5"), "write `attempts = 5`"),
        (quote!(attempts = 5s), "write `attempts = 5`"),
        (quote!(attempts = -5), "a positive integer literal"),
        (quote!(attempts = 1.5), "a positive integer literal"),
        (quote!(attempts), "a positive integer literal"),
        (quote!(retry_delay = "0s"), "must be greater than zero"),
        (quote!(retry_delay = "101years"), "at most \"100years\""),
        (quote!(retry_delay = 5), "`retry_delay` needs a duration"),
    ] {
        one(
            &on(quote!(key = "k", on_conflict = "queue", #options), ship()),
            expected,
        );
    }
    one(
        &on(quote!(key = "k", on_conflict = "retry", retry_delay = "1s"), ship()),
        "`retry_delay` only applies to queued jobs, so it has no effect with `on_conflict = \"retry\"`: write \
         `on_conflict = \"queue\"`",
    );
    one(
        &on(quote!(key = "k", attempts = 3), ship()),
        "`attempts` only applies to queued jobs, so it has no effect with the default `on_conflict = \"fail\"`",
    );
}

#[test]
fn receiver_must_be_shared_reference_to_named_type() {
    for receiver in [
        "&self",
        "&mut self",
        "self",
        "self: &Self",
        "self: &mut A",
        "self: Arc<A>",
        "self: &Arc<A>",
    ] {
        one(&parameters(receiver.parse().unwrap()), "write `self: &YourType`");
    }
    one(&parameters(quote!(self: &A<'_>)), "cannot contain borrowed data");
    one(
        &parameters(quote!(self: &A, other: Vec<Self>)),
        "write the name of the type",
    );
    one(&parameters(quote!(a: Vec<Self>)), "add `self: &YourType`");
}

#[test]
fn key_cannot_use_self() {
    for key in [
        quote!("<id>:<self.shop>"),
        quote!(self.key(id)),
        quote!(format!("{self}")),
    ] {
        let method = "async fn ship(self: &A, id: u8) -> R {}".parse().unwrap();
        one(
            &on(quote!(key = #key, on_conflict = "queue"), method),
            "cannot use `self`",
        );
    }
}

#[test]
fn unsafe_function_is_rejected() {
    one(
        &function(quote!(
            async unsafe fn ship() -> R {}
        )),
        "remove `unsafe`",
    );
}

#[test]
fn generic_parameters_are_rejected() {
    one(
        &function(quote!(
            async fn ship<T: X>(a: T) -> R {}
        )),
        "cannot store a type parameter",
    );
    one(
        &function(quote!(
            async fn ship<const N: u8>() -> R {}
        )),
        "cannot store a const parameter",
    );
    one(&parameters(quote!(a: impl X)), "type of an `impl Trait`");
    one(&parameters(quote!(a: Vec<impl X>)), "type of an `impl Trait`");
    one(&parameters(quote!(#[state] a: &impl X)), "type of an `impl Trait`");
}

#[test]
fn job_arguments_must_be_named_and_storable() {
    one(&parameters(quote!((a, b): (u8, u8))), "replace the pattern with a name");
    one(&parameters(quote!(ref a: u8)), "replace the pattern with a name");
    one(&parameters(quote!(_: u8)), "replace `_` with a name");
    one(&parameters(quote!(a: &'static [Vec<u8>])), "or `a: Vec<Vec<u8>>`");
    one(
        &parameters(quote!(a: (&mut shop::Order<u8, u8>))),
        "or `a: shop::Order<u8, u8>`",
    );
    one(&parameters(quote!(a: &dyn X)), "add `#[state]` to `a`");
    one(&parameters(quote!(a: Option<&str>)), "cannot store borrowed data");
    one(&parameters(quote!(a: Cow<'_, str>)), "cannot store borrowed data");
    one(
        &parameters(quote!(#[cfg(x)] a: u8)),
        "does not allow `#[cfg]` on a parameter",
    );
}

#[test]
fn state_must_be_shared_reference() {
    one(&parameters(quote!(#[state] db: Db)), "write `#[state] db: &Db`");
    one(&parameters(quote!(#[state] db: &mut Db)), "write `#[state] db: &Db`");
    one(
        &parameters(quote!(#[state] db: &'static Db)),
        "write `#[state] db: &Db`",
    );
    one(
        &parameters(quote!(#[state] db: &Db<'_>)),
        "cannot contain borrowed data",
    );
    one(
        &parameters(quote!(#[state] db: &'static str)),
        "write `#[state] db: &String`",
    );
    one(&parameters(quote!(#[state] db: &[u8])), "write `&Vec<u8>`");
    one(&parameters(quote!(#[state] db: &str)), "write `&String`");
    one(
        &parameters(quote!(#[state] a: &Db, #[state] b: &Db)),
        "two `#[state]` parameters have the type `Db`",
    );
    one(&parameters(quote!(#[state] #[state] a: &Db)), "given twice");
    one(&parameters(quote!(#[state = 1] a: &Db)), "takes no arguments");
    one(&parameters(quote!(#[state] #[serde(default)] a: &Db)), "is not stored");
}

#[test]
fn unsupported_serde_options_are_rejected() {
    one(
        &parameters(quote!(#[serde(rename = "b")] a: u8)),
        "`#[serde(rename)]` is not supported on a parameter",
    );
    one(
        &parameters(quote!(#[serde(alias)] a: u8)),
        "`#[serde(alias = \"former name\")]`",
    );
    one(&parameters(quote!(#[serde] a: u8)), "`#[serde(default)]`");
    one(&parameters(quote!(#[serde = "default"] a: u8)), "`#[serde(default)]`");
    one(
        &parameters(quote!(#[serde(default = "1 + 1")] a: u8)),
        "is not the path of a function",
    );
    one(
        &parameters(quote!(#[serde(default, default)] a: u8)),
        "more than one default",
    );
    one(
        &parameters(quote!(#[serde(alias = "b")] a: u8, b: u8)),
        "`b` is already the name or an alias",
    );
    one(
        &parameters(quote!(#[serde(alias = "a")] a: u8)),
        "`a` is already the name or an alias",
    );
    one(
        &parameters(quote!(#[serde(alias = "x")] a: u8, #[serde(alias = "x")] b: u8)),
        "`x` is already the name",
    );
    // A `#[state]` parameter is not stored in the job, so its name cannot conflict with an alias.
    assert_eq!(
        parameters(quote!(#[serde(alias = "db")] a: u8, #[state] db: &Db)),
        [""; 0]
    );
}

#[test]
fn all_errors_are_reported_at_once() {
    let messages = on(
        quote!(key = "k:<x>", on_conflict = "queue", attempts = 0),
        quote!(
            async fn ship<T>(&self, #[state] db: Db, id: &u64, (): (), #[serde(skip)] a: u8) -> R {}
        ),
    );
    assert_eq!(messages.len(), 7, "{messages:?}");
}

#[test]
fn former_path_must_be_complete_and_unique() {
    let of = |paths: TokenStream| {
        on(
            quote!(key = "k", on_conflict = "queue", formerly = #paths),
            quote!(
                async fn ship() -> R {
                    body
                }
            ),
        )
    };
    for wrong in [
        "",
        "shop::",
        "::shop::send",
        "shop::send()",
        "shop::<u8>::send",
        "shop :: send",
        "shop::1",
    ] {
        one(&of(quote!(#wrong)), "is not the path of a function");
    }
    for part in ["send", "crate::send", "self::send", "super::orders::send"] {
        one(&of(quote!([#part])), "is not the full path of the function");
    }
    one(&of(quote!(["a::b", "a::c", "a::b"])), "`a::b` is given twice");
    for nothing in [quote!([]), quote!(7), quote!(shop::send), quote!(["a::b", 7])] {
        one(&of(nothing), "needs the function's old path");
    }
    assert_eq!(of(quote!(["a::b", "a::type"])), [""; 0]);
}
