//! Converts the placeholders of a key template to expressions that read the function's parameters.

use crate::error::Errors;
use crate::item::Item;
use crate::plan::KeyPart;
use crate::suggest::suggest;
use crate::syntax::{ends_with_key_macro, plain};
use crate::template::{self, Access, Part, Placeholder};
use proc_macro2::{Ident, Literal, Span, TokenStream, TokenTree};
use quote::{quote, quote_spanned};
use syn::LitStr;

/// Parses a template, and reports its problems at the literal.
pub(crate) fn parse_literal(literal: &LitStr, errors: &mut Errors) -> Option<Vec<Part>> {
    if !literal.suffix().is_empty() {
        errors.over(
            literal,
            "a key cannot have a suffix after its closing quote: remove the suffix",
        );
        return None;
    }
    match template::parse(&literal.value()) {
        Ok(parts) => Some(parts),
        Err(problems) => {
            for problem in problems {
                errors.over(literal, problem);
            }
            None
        }
    }
}

/// Converts each placeholder to an expression such as `parameter.field`, with the span of the
/// template literal. If a placeholder names no parameter, adds an error and returns `None`.
pub(crate) fn resolve(parts: Vec<Part>, literal: &LitStr, item: &Item, errors: &mut Errors) -> Option<Vec<KeyPart>> {
    let mut resolved = Vec::new();
    let mut complete = true;
    for part in parts {
        match part {
            Part::Literal(text) => resolved.push(KeyPart::Literal(text)),
            Part::Placeholder(placeholder) => match value(&placeholder, literal.span(), item) {
                Ok(tokens) => resolved.push(KeyPart::Value(tokens)),
                Err(message) => {
                    errors.over(literal, message);
                    complete = false;
                }
            },
        }
    }
    complete.then_some(resolved)
}

fn value(placeholder: &Placeholder, span: Span, item: &Item) -> Result<TokenStream, String> {
    let root = parameter(&placeholder.root, span, item).ok_or_else(|| unknown(placeholder, item))?;
    Ok(access(&root, placeholder, span))
}

/// Applies the placeholder's fields and methods to `root`.
pub(crate) fn access(root: &Ident, placeholder: &Placeholder, span: Span) -> TokenStream {
    let accesses = placeholder.accesses.iter().map(|access| match access {
        Access::Field(name) => {
            let name = identifier(name, span);
            quote_spanned!(span=> .#name)
        }
        Access::Index(index) => {
            let mut index = Literal::u32_unsuffixed(*index);
            index.set_span(span);
            quote_spanned!(span=> .#index)
        }
        Access::Method(name) => {
            let name = identifier(name, span);
            quote_spanned!(span=> .#name())
        }
    });
    quote!(#root #(#accesses)*)
}

/// Returns the parameter `name`, with a span that points errors at the template literal.
///
/// The span keeps the parameter's hygiene, so that a template inside `macro_rules!` can use a
/// parameter passed to that macro. If two parameters have this name, the one that is visible where
/// the template was written is used.
fn parameter(name: &str, literal: Span, item: &Item) -> Option<Ident> {
    let mut matches = item.bindings().filter(|binding| plain(binding) == name);
    let mut binding = matches.next()?.clone();
    binding.set_span(match matches.next() {
        Some(_) => literal,
        None => literal.resolved_at(binding.span()),
    });
    Some(binding)
}

/// Rejects placeholders such as `<id>` in the literals of a `key` or `keys` expression. Nothing
/// expands them there, so all values of `id` would share one lock.
pub(crate) fn reject_templates(tokens: TokenStream, item: &Item, errors: &mut Errors) {
    let trees: Vec<TokenTree> = tokens.into_iter().collect();
    for (position, tree) in trees.iter().enumerate() {
        if let TokenTree::Group(group) = tree {
            if !ends_with_key_macro(&trees[..position]) {
                reject_templates(group.stream(), item, errors);
            }
        } else if let TokenTree::Literal(literal) = tree
            && let Some(text) = parameter_placeholder(&literal.to_string(), item)
        {
            errors.over(
                literal,
                format!(
                    "`<{text}>` is not expanded in an expression, so all values of `{text}` would share one lock: \
                     write the template as a plain string, as in `key = \"name:<{text}>\"` or `key = \
                     [\"name:<{text}>\", \"other\"]`, or write `key!(\"name:<{text}>\")`"
                ),
            );
        }
    }
}

/// Returns the text of the first placeholder in `text` that names a parameter. It does not parse
/// `text` as a template, because a stray bracket, as in `{shop:>4}`, must not hide a placeholder.
fn parameter_placeholder<'a>(text: &'a str, item: &Item) -> Option<&'a str> {
    text.split('<').skip(1).find_map(|rest| {
        let (path, _) = rest.split_once('>')?;
        let root = path.split('.').next()?.trim_start_matches("r#");
        item.binds(root).then_some(path)
    })
}

/// Returns an error message for each `{id}`, `${id}`, `#{id}` and `#id` that names a parameter.
/// These look like placeholders but are literal text, so all values of `id` would share one lock.
///
/// `{id}` is accepted as a Redis Cluster hash tag in two cases:
///
/// - The key also has the real placeholder `<id>`.
/// - The key has some other placeholder, and another option uses `id` (`id` is in `used`).
pub(crate) fn mistaken_placeholders(parts: &[Part], item: &Item, used: &[Ident]) -> Vec<String> {
    let roots: Vec<&str> = parts
        .iter()
        .filter_map(|part| match part {
            Part::Placeholder(placeholder) => Some(placeholder.root.as_str()),
            Part::Literal(_) => None,
        })
        .collect();
    let is_mistake = |written: &Placeholder| {
        let is_hash_tag =
            written.accesses.is_empty() && !roots.is_empty() && used.iter().any(|name| plain(name) == written.root);
        item.binds(&written.root) && !is_hash_tag && !roots.contains(&written.root.as_str())
    };
    // `key!` accepts braces only beside a placeholder.
    let for_literal_text = if roots.is_empty() { "Key::from" } else { "key!" };
    let texts = parts.iter().enumerate().filter_map(|(position, part)| match part {
        Part::Literal(text) => Some((position, text.as_str())),
        Part::Placeholder(_) => None,
    });
    texts
        .flat_map(|(position, text)| braces(text).into_iter().chain(spring_variables(position, text)))
        .filter(|(_, placeholder)| is_mistake(placeholder))
        .map(|(written, Placeholder { text, .. })| {
            format!(
                "`{written}` is not a placeholder, so all values of `{text}` would share one lock: write \
                 `<{text}>`. If you want this literal text, pass the string to `lock_runtime::{for_literal_text}`"
            )
        })
        .collect()
}

/// Finds each `{name}` that looks like a placeholder. Returns the text as written and the
/// placeholder that the user probably meant.
pub(crate) fn braces(text: &str) -> Vec<(String, Placeholder)> {
    let mut found = Vec::new();
    for (start, _) in text.match_indices('{') {
        let Some((inside, _)) = text[start + 1..].split_once('}') else {
            break;
        };
        // Ignore a format specifier, as in `{id:05}`.
        let name = match inside.split_once(':') {
            Some((name, format)) if format.chars().all(|c| c.is_ascii_digit() || "?#.".contains(c)) => name,
            _ => inside,
        };
        let sign = text[..start].chars().next_back().filter(|c| matches!(c, '$' | '#'));
        if let Ok(placeholder) = template::placeholder(name.trim()) {
            let sign = sign.map(String::from).unwrap_or_default();
            found.push((format!("{sign}{{{inside}}}"), placeholder));
        }
    }
    found
}

/// Like [`braces`], for Spring's `#name`. `position` is the index of `text` among the template's
/// parts.
///
/// `#` is also a separator, as in `order#id`. So it counts only at the start of the key, after a
/// separator, and after the `+` of `'order:' + #id`.
fn spring_variables(position: usize, text: &str) -> impl Iterator<Item = (String, Placeholder)> {
    text.match_indices('#').filter_map(move |(start, _)| {
        let before = &text[..start];
        let after = &text[start + 1..];
        let is_variable =
            (position == 0 && start == 0) || before.ends_with(template::SEPARATORS) || before.trim_end().ends_with('+');
        let path = after
            .split(|c: char| !c.is_alphanumeric() && !"_.()".contains(c))
            .next()?;
        let root = path.split(['.', '(', ')']).next()?;
        let placeholder = template::placeholder(path)
            .or_else(|_| template::placeholder(root))
            .ok()?;
        is_variable.then(|| (format!("#{}", placeholder.text), placeholder))
    })
}

/// Returns an identifier, as `r#name` if the name is a keyword.
pub(crate) fn identifier(name: &str, span: Span) -> Ident {
    match syn::parse_str::<Ident>(name) {
        Ok(_) => Ident::new(name, span),
        Err(_) => Ident::new_raw(name, span),
    }
}

fn unknown(placeholder: &Placeholder, item: &Item) -> String {
    let Placeholder { root, text, .. } = placeholder;
    // Do not suggest names that begin with `__`: other macros generated them.
    let names = item.bindings().map(plain);
    let names: Vec<String> = names.filter(|name| !name.starts_with("__")).collect();
    if root == "self" {
        return format!("`<{text}>` uses `self`, but the function is not a method: use a parameter in the placeholder");
    }
    let is_constant = root.starts_with(char::is_uppercase) && !root.contains(char::is_lowercase);
    if is_constant && !names.iter().any(|name| name.eq_ignore_ascii_case(root)) {
        return format!(
            "`<{text}>` is not a parameter: for a constant, wrap the template in `lock_runtime::key!`, as in \
             `key = key!(\"<PREFIX>:<id>\")`, which encodes the constant like any other value"
        );
    }
    if names.is_empty() {
        return format!(
            "`<{text}>` must name a parameter, but the function has none: add the parameter, or write `<<` and `>>` for literal angle brackets"
        );
    }
    let suggestion = suggest(root, "available parameters are", names.iter().map(String::as_str));
    format!("`<{text}>` does not match any parameter{suggestion}")
}
