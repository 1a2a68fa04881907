//! [`SchemaName`]: the PostgreSQL schema that has a manager's tables.
//!
//! In our SQL and our messages, the default name is the one placeholder for any other. So the SQL
//! is valid as it stands, and clients of all releases send the same text for the default.

use std::borrow::Cow;
use std::sync::Arc;

use crate::error::LockError;

const PLACEHOLDER: &str = "distributed_lock";
/// PostgreSQL cuts off a longer name.
const MAX_LEN: usize = 63;

/// `None` is the default.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct SchemaName(Option<Arc<str>>);

impl SchemaName {
    pub(crate) fn new(name: &str) -> Result<Self, LockError> {
        Self::parse(name).map_err(|reason| LockError::invalid_option(None, "schema", format!("the name {reason}")))
    }

    /// The error does not quote `name`, which may come from a URL with a misplaced password.
    pub(crate) fn parse(name: &str) -> Result<Self, &'static str> {
        let is_allowed = |letter: char| matches!(letter, 'a'..='z' | '0'..='9' | '_');
        if name == "public" || name.starts_with("pg_") {
            return Err(
                "must not be `public` or begin with `pg_`, because the locks need a schema of their own; write \
                        a name such as `shop_locks`",
            );
        }
        if !(1..=MAX_LEN).contains(&name.len()) || !name.chars().all(is_allowed) || name.starts_with(char::is_numeric) {
            return Err(
                "must have 1 to 63 lower-case ASCII letters, digits and underscores, and not begin with a \
                        digit; write a name such as `shop_locks`",
            );
        }
        Ok(Self((name != PLACEHOLDER).then(|| name.into())))
    }

    pub(crate) fn as_str(&self) -> &str {
        self.unless_default().unwrap_or(PLACEHOLDER)
    }

    pub(crate) fn unless_default(&self) -> Option<&str> {
        self.0.as_deref()
    }

    /// Puts the name into `sql`, which must have no text of a user and must not be filled yet.
    ///
    /// At the start of a string, the placeholder is a plain name: of the schema, its channel, one
    /// of its objects or one of its settings. So it is after a backtick, in a message. Elsewhere it
    /// is an identifier, which needs quotes because the name may be a keyword.
    pub(crate) fn fill<'a>(&self, sql: &'a str) -> Cow<'a, str> {
        let Some(name) = self.unless_default() else {
            return Cow::Borrowed(sql);
        };
        let mut pieces = sql.split(PLACEHOLDER);
        let mut filled = pieces.next().unwrap_or_default().to_owned();
        for piece in pieces {
            let quote = if filled.ends_with(['\'', '`']) { "" } else { "\"" };
            filled.extend([quote, name, quote, piece]);
        }
        Cow::Owned(filled)
    }

    /// Adapts a message that names the schema in backticks, or says where its SQL is. The message
    /// may quote the server.
    pub(crate) fn explain(&self, message: &str) -> String {
        let Some(name) = self.unless_default() else {
            return message.to_owned();
        };
        message
            .replace(&format!("schema `{PLACEHOLDER}`"), &format!("schema `{name}`"))
            .replace("postgres::SCHEMA`", &format!("postgres::schema(\"{name}\")`"))
            .replace(
                "`distributed-lock schema",
                &format!("`distributed-lock --schema {name} schema"),
            )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_checked() {
        for name in ["a", "_", "select", "shop_2", "pg", &"x".repeat(63)] {
            assert_eq!(SchemaName::parse(name).unwrap().as_str(), name);
        }
        for name in [
            "",
            "public",
            "pg_x",
            "2a",
            "Shop",
            "a b",
            "a-b",
            "a\"",
            "ä",
            "a\n",
            &"x".repeat(64),
        ] {
            assert!(SchemaName::parse(name).unwrap_err().contains("shop_locks"), "{name}");
        }
        assert_eq!(SchemaName::parse(PLACEHOLDER), Ok(SchemaName::default()));
    }

    #[test]
    fn identifier_is_quoted_and_plain_name_is_not() {
        let sql = "CALL distributed_lock.run(to_regclass('distributed_lock.job'), 'TABLE distributed_lock.job')";
        let expected = r#"CALL "user".run(to_regclass('user.job'), 'TABLE "user".job')"#;
        assert_eq!(SchemaName::new("user").unwrap().fill(sql), expected);
        assert_eq!(SchemaName::default().fill(sql), sql);
    }
}
