//! Key templates: literal text with placeholders `<parameter.field.0.method()>`.

/// Two placeholders must have one of these characters between them. The runtime percent-encodes
/// these characters inside values, so that different values never produce the same key.
pub(crate) const SEPARATORS: [char; 4] = [':', '/', '|', '#'];

/// The maximum length of a key in bytes, after encoding.
const MAX_KEY_BYTES: usize = 1024;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Part {
    Literal(String),
    Placeholder(Placeholder),
}

/// A placeholder such as `<order.customer.id()>`. Here `order` is the root, and `.customer` and
/// `.id()` are the accesses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Placeholder {
    /// A parameter or `self`, without `r#`.
    pub(crate) root: String,
    pub(crate) accesses: Vec<Access>,
    /// The text in the template, without the brackets.
    pub(crate) text: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Access {
    /// `.name`, without `r#`
    Field(String),
    /// `.0`
    Index(u32),
    /// `.name()`, without `r#`
    Method(String),
}

/// Parses a template. If it has errors, returns a message for each of them.
pub(crate) fn parse(text: &str) -> Result<Vec<Part>, Vec<String>> {
    if text.is_empty() {
        return Err(vec![
            "the key is empty: name the resource to lock, for example `key = \"order:<id>\"`".to_owned(),
        ]);
    }
    let mut problems = Vec::new();
    let mut parts = Vec::new();
    let mut literal = String::new();
    let mut rest = text;
    while let Some(next) = rest.chars().next() {
        let position = text.len() - rest.len();
        if let Some(after) = rest.strip_prefix("<<") {
            literal.push('<');
            rest = after;
        } else if let Some(after) = rest.strip_prefix(">>") {
            literal.push('>');
            rest = after;
        } else if next == '>' {
            problems.push(format!(
                "the `>` at {} has no matching `<`: write `>>` for a literal `>`",
                describe_position(text, position),
            ));
            rest = &rest[1..];
        } else if next == '<' {
            let Some(end) = rest.find('>') else {
                problems.push(format!(
                    "the `<` at {} is never closed: write `<name>` for a placeholder, or `<<` for a literal `<`",
                    describe_position(text, position),
                ));
                break;
            };
            if !literal.is_empty() {
                parts.push(Part::Literal(std::mem::take(&mut literal)));
            }
            match placeholder(&rest[1..end]) {
                Ok(placeholder) => parts.push(Part::Placeholder(placeholder)),
                Err(problem) => problems.push(format!("at {}, {problem}", describe_position(text, position))),
            }
            rest = &rest[end + 1..];
        } else {
            literal.push(next);
            rest = &rest[next.len_utf8()..];
        }
    }
    if !literal.is_empty() {
        parts.push(Part::Literal(literal));
    }
    if problems.is_empty() {
        problems.extend(check_separators(&parts));
        problems.extend(check_length(&parts));
    }
    if problems.is_empty() { Ok(parts) } else { Err(problems) }
}

/// Formats a byte offset as a 1-based character position, for error messages.
fn describe_position(text: &str, position: usize) -> String {
    format!("character {} of the key", text[..position].chars().count() + 1)
}

/// Parses the text between `<` and `>`.
pub(crate) fn placeholder(text: &str) -> Result<Placeholder, String> {
    if text.is_empty() {
        return Err("`<>` is empty: write a parameter name between the brackets, as in `<id>`".to_owned());
    }
    let malformed = |why: &str| {
        format!(
            "`<{text}>` {why}: write a parameter, a field or a method call without arguments, as in `<id>`, \
             `<order.id>` or `<self.name()>`; for anything else, pass a variable to `lock_runtime::key!`, as in \
             `key = {{ let id = id.trim_matches('*'); key!(\"order:<id>\") }}`"
        )
    };
    let mut steps = text.split('.');
    let root = steps.next().unwrap_or_default();
    let root = match root.strip_suffix("()") {
        Some(_) => return Err(malformed("calls a free function, which a placeholder cannot do")),
        None => name(root).ok_or_else(|| malformed(not_a_name(root)))?,
    };
    let mut accesses = Vec::new();
    for step in steps {
        let access = if let Some(method) = step.strip_suffix("()") {
            name(method).filter(|name| name != "self").map(Access::Method)
        } else if step.chars().all(|c| c.is_ascii_digit()) {
            // Reject leading zeros (`.01`), as Rust does.
            step.parse()
                .ok()
                .filter(|index: &u32| index.to_string() == step)
                .map(Access::Index)
        } else {
            name(step)
                .filter(|name| name != "self" && name != "await")
                .map(Access::Field)
        };
        accesses.push(access.ok_or_else(|| malformed(not_a_name(step)))?);
    }
    Ok(Placeholder {
        root,
        accesses,
        text: text.to_owned(),
    })
}

fn not_a_name(piece: &str) -> &'static str {
    if piece.is_empty() {
        "is missing a name next to a `.`"
    } else {
        "is not a valid placeholder"
    }
}

/// Returns the identifier without `r#`, or `None` if `text` is not an identifier.
fn name(text: &str) -> Option<String> {
    let plain = text.strip_prefix("r#").unwrap_or(text);
    let raw = format!("r#{plain}");
    // `self` is a special case, because `r#self` is not a valid identifier.
    let is_name = text == "self" || (text != "_" && is_identifier(&raw));
    is_name.then(|| plain.to_owned())
}

fn is_identifier(text: &str) -> bool {
    // Reject white space and comments first, because syn would skip them.
    !text.contains(|c: char| c.is_whitespace() || c == '/') && syn::parse_str::<syn::Ident>(text).is_ok()
}

fn check_separators(parts: &[Part]) -> Vec<String> {
    let mut problems = Vec::new();
    let mut previous: Option<&Placeholder> = None;
    let mut between = "";
    for part in parts {
        match part {
            Part::Literal(text) => between = text,
            Part::Placeholder(placeholder) => {
                if let Some(previous) = previous
                    && !between.contains(SEPARATORS)
                {
                    let first = &previous.text;
                    let second = &placeholder.text;
                    problems.push(format!(
                        "different values of `<{first}>` and `<{second}>` could produce the same key: separate the \
                         placeholders with `:`, `/`, `|` or `#`, as in `<{first}>:<{second}>`"
                    ));
                }
                previous = Some(placeholder);
                between = "";
            }
        }
    }
    problems
}

/// Reports a template whose literal text alone exceeds the maximum key length.
fn check_length(parts: &[Part]) -> Option<String> {
    let literal: usize = parts
        .iter()
        .map(|part| match part {
            Part::Literal(text) => text.len(),
            Part::Placeholder(_) => 0,
        })
        .sum();
    if literal <= MAX_KEY_BYTES {
        return None;
    }
    Some(format!(
        "the key is too long: its literal text alone is {literal} bytes, and the limit is {MAX_KEY_BYTES}; \
         shorten the template"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn placeholder(text: &str) -> Placeholder {
        match parse(&format!("<{text}>")).as_deref() {
            Ok([Part::Placeholder(placeholder)]) => placeholder.clone(),
            other => panic!("{text}: {other:?}"),
        }
    }

    fn problems(text: &str) -> Vec<String> {
        parse(text).expect_err("the template is wrong")
    }

    #[test]
    fn template_is_split_into_literals_and_placeholders() {
        let parts = parse("order:<id>/x:<name>").unwrap();
        let [
            Part::Literal(a),
            Part::Placeholder(b),
            Part::Literal(c),
            Part::Placeholder(d),
        ] = parts.as_slice()
        else {
            panic!("{parts:?}");
        };
        assert_eq!(
            (a.as_str(), b.root.as_str(), c.as_str(), d.root.as_str()),
            ("order:", "id", "/x:", "name")
        );
    }

    #[test]
    fn doubled_brackets_are_literal() {
        assert_eq!(parse("a<<b>>c"), Ok(vec![Part::Literal("a<b>c".to_owned())]));
        let parts = parse("<<<id>>>").unwrap();
        assert_eq!(parts[0], Part::Literal("<".to_owned()));
        assert_eq!(parts[2], Part::Literal(">".to_owned()));
    }

    #[test]
    fn placeholder_parses_fields_indexes_and_methods() {
        let order = placeholder("order.lines.0.first().r#type");
        assert_eq!(order.root, "order");
        assert_eq!(
            order.accesses,
            [
                Access::Field("lines".to_owned()),
                Access::Index(0),
                Access::Method("first".to_owned()),
                Access::Field("type".to_owned()),
            ]
        );
        assert_eq!(placeholder("self").root, "self");
        assert_eq!(placeholder("r#type").root, "type");
        assert_eq!(placeholder("type").root, "type");
        assert_eq!(placeholder("größe").root, "größe");
    }

    #[test]
    fn placeholder_rejects_other_expressions() {
        for text in [
            "",
            " ",
            "id ",
            " id",
            "1",
            "1a",
            "id.",
            ".id",
            "id..x",
            "id()",
            "id.f(1)",
            "id.f()()",
            "id + 1",
            "id[0]",
            "a::b",
            "&id",
            "*id",
            "id?",
            "id.await",
            "id.self",
            "id.self()",
            "_",
            "id._",
            "id.00",
            "id.01",
            "id.99999999999",
            "r#self",
            "id.f::<u8>()",
            "a,b",
            "\"x\"",
            "id/*x*/",
            "id//",
            "crate",
            "Self",
            "super",
        ] {
            assert!(parse(&format!("<{text}>")).is_err(), "<{text}>");
        }
    }

    #[test]
    fn every_error_is_reported_with_its_position() {
        let problems = problems("ä> <> <1>");
        assert_eq!(problems.len(), 3, "{problems:?}");
        assert!(problems[0].contains("character 2"), "{problems:?}");
        assert!(problems[1].contains("character 4"), "{problems:?}");
        assert!(problems[2].contains("character 7"), "{problems:?}");
    }

    #[test]
    fn adjacent_placeholders_need_separator() {
        for separator in SEPARATORS {
            assert!(parse(&format!("<a>{separator}<b>")).is_ok());
            assert!(parse(&format!("<a>x{separator}x<b>")).is_ok());
        }
        for other in ["", "-", "x", "<<", ">>", ".", " ", "%", "{}"] {
            assert!(
                problems(&format!("<a>{other}<b>"))[0].contains("separate the placeholders"),
                "{other}"
            );
        }
        assert_eq!(problems("<a><b>-<c>").len(), 2);
    }

    #[test]
    fn template_longer_than_key_limit_is_rejected() {
        assert!(parse(&"x".repeat(MAX_KEY_BYTES)).is_ok());
        assert!(problems(&"x".repeat(MAX_KEY_BYTES + 1))[0].contains("1025 bytes"));
        assert!(
            parse(&"<<".repeat(MAX_KEY_BYTES)).is_ok(),
            "doubled brackets count once"
        );
    }

    proptest! {
        #[test]
        fn parser_never_panics(text in ".*") {
            let _ = parse(&text);
        }

        #[test]
        fn parser_never_panics_on_brackets(text in "[<>a-z0-9.()#_:/ -]{0,40}") {
            let _ = parse(&text);
        }

        #[test]
        fn any_text_can_be_escaped_as_literal(text in ".{1,100}") {
            let written = text.replace('<', "<<").replace('>', ">>");
            prop_assert_eq!(parse(&written), Ok(vec![Part::Literal(text)]));
        }

        #[test]
        fn any_access_path_is_parsed_as_written(
            root in "[a-z][a-z0-9]{3,8}x",
            accesses in prop::collection::vec(
                prop_oneof![
                    "[a-z][a-z0-9]{3,8}x".prop_map(Access::Field),
                    (0..1000_u32).prop_map(Access::Index),
                    "[a-z][a-z0-9]{3,8}x".prop_map(Access::Method),
                ],
                0..5,
            ),
        ) {
            let mut text = root.clone();
            for access in &accesses {
                text += &match access {
                    Access::Field(name) => format!(".{name}"),
                    Access::Index(index) => format!(".{index}"),
                    Access::Method(name) => format!(".{name}()"),
                };
            }
            let read = placeholder(&text);
            prop_assert_eq!((read.root, read.accesses), (root, accesses));
        }
    }

    #[test]
    fn error_shows_invalid_placeholder() {
        for (text, expected) in [
            ("<a..b>", "is missing a name next to a `.`"),
            ("<a.>", "is missing a name next to a `.`"),
            ("<a.1x>", "`<a.1x>` is not a valid placeholder"),
            ("<a+b>", "`<a+b>` is not a valid placeholder"),
        ] {
            let problems = parse(text).expect_err(text);
            assert!(
                matches!(problems.as_slice(), [problem] if problem.contains(expected)),
                "{problems:?}"
            );
        }
    }
}
