//! Tests of which options and functions are accepted, and of the error messages.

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
        quote!(key = "k", renew = "1h"),
        quote!(key = "k", max_hold = "10s"),
        quote!(key = "k", renew = "50ms", max_hold = "100ms"),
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

#[test]
fn placeholder_written_as_spring_variable_is_rejected() {
    for key in [
        "#id",
        "order:#id",
        "a/#id/b",
        "a|#id-b",
        "a##id.",
        "<type>:#id",
        "'order:' + #id",
    ] {
        one(&options(quote!(key = #key)), "`#id` is not a placeholder");
    }
    one(&options(quote!(key = "a:#type.len():b")), "write `<type.len()>`");
    for key in [
        "order#id",
        "<type>#id",
        "a:#idle",
        "a:#id_2",
        "a:#<id>",
        "#id:<id>",
        "#",
    ] {
        assert!(options(quote!(key = #key)).is_empty(), "{key}");
    }
}

#[test]
fn placeholder_in_literal_of_expression_is_rejected() {
    for expr in [
        quote!(("order:<id>")),
        quote!("order:<r#type.len()>".to_owned()),
        quote!(concat!("order:", r#""<id>""#)),
        quote!(format!("{SHOP:>4}:{SHOP:<4}:<id>")),
        quote!(name(b"<other><id>")),
    ] {
        for tokens in [quote!(key = #expr), quote!(key = ["a", #expr]), quote!(keys = [#expr])] {
            one(&options(tokens), "is not expanded in an expression");
        }
    }
    assert!(options(quote!(key = format!("id>:<{id}>:<idle>:<a.id>:<id"))).is_empty());
}
