//! Formats the server's URL without credentials, for messages and the web page.

/// The query parameters that identify the server and the database. All others are omitted, because
/// they may be secret.
const ADDRESS_PARAMETERS: [&str; 7] = ["service", "host", "hostaddr", "port", "dbname", "db", "lock_schema"];

/// Returns `url` without its user, its password and most of its query. Pass only a URL that the CLI
/// has connected to, because the credentials of a malformed URL may not be recognized.
///
/// `variable` looks up an environment variable. Parts that a PostgreSQL URL omits are filled in
/// from `PGHOST` and similar variables.
pub(crate) fn of(url: &str, variable: impl Fn(&str) -> Option<String>) -> String {
    let Some((scheme, mut rest)) = url.split_once("://") else {
        return "the server".to_owned();
    };
    let is_postgres = scheme.to_ascii_lowercase().starts_with("postgres");
    // Strip PostgreSQL credentials before splitting off the query. In libpq's syntax, the password
    // extends to the first `@`, so it may contain `?` and `#`.
    if is_postgres
        && let Some((login, after)) = rest.split_once('@')
        && !login.contains('/')
    {
        rest = after;
    }
    let (address, query) = rest.split_once(['?', '#']).unwrap_or((rest, ""));
    let (authority, path) = address.split_at(address.find('/').unwrap_or(address.len()));
    let hosts = authority.rsplit('@').next().unwrap_or_default();
    let mut parameters: Vec<(&str, String)> = query
        .split('&')
        .filter_map(|parameter| parameter.split_once('='))
        .filter(|(name, _)| ADDRESS_PARAMETERS.contains(name))
        .map(|(name, value)| (name, value.to_owned()))
        .collect();
    for (name, variable_name, is_in_address) in [
        ("service", "PGSERVICE", false),
        ("host", "PGHOST", !hosts.is_empty()),
        ("hostaddr", "PGHOSTADDR", false),
        ("port", "PGPORT", hosts.contains(':')),
        ("dbname", "PGDATABASE", path.len() > 1),
    ] {
        // Explicit parameters override environment variables. A `service` overrides all of them,
        // because libpq reads the service file first.
        let is_set = parameters.iter().any(|(other, _)| [name, "service"].contains(other));
        if is_postgres && !is_in_address && !is_set {
            parameters.extend(variable(variable_name).map(|value| (name, value)));
        }
    }
    let query: Vec<_> = parameters
        .iter()
        .map(|(name, value)| format!("{name}={value}"))
        .collect();
    let separator = if query.is_empty() { "" } else { "?" };
    format!("{scheme}://{hosts}{path}{separator}{}", query.join("&"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redacted_url_has_address_but_no_credentials() {
        for (url, name) in [
            ("redis://ann:secret@a:1/2", "redis://a:1/2"),
            ("redis://:sec@ret@a", "redis://a"),
            ("redlock://:secret@a:1,b:2,c:3", "redlock://a:1,b:2,c:3"),
            (
                "redis+sentinel://a/main?sentinel_password=sec@ret",
                "redis+sentinel://a/main",
            ),
            (
                "unix:///run/redis@1.sock?pass=secret&db=2",
                "unix:///run/redis@1.sock?db=2",
            ),
            ("postgres://ann:sec?r#et@a/shop", "postgres://a/shop"),
            (
                "postgres://ann@a/shop?password=sec@ret&sslpassword=secret",
                "postgres://a/shop",
            ),
            (
                "postgres:///shop?password=secret&host=/run",
                "postgres:///shop?host=/run",
            ),
            ("host=a password=secret", "the server"),
        ] {
            assert_eq!(of(url, |_| None), name);
        }
    }

    #[test]
    fn pg_variables_fill_in_missing_parts_of_postgres_url() {
        let name = |url| of(url, |variable| (variable != "PGSERVICE").then(|| variable.to_owned()));
        assert_eq!(name("postgres://?service=shop"), "postgres://?service=shop");
        assert_eq!(
            name("postgres://"),
            "postgres://?host=PGHOST&hostaddr=PGHOSTADDR&port=PGPORT&dbname=PGDATABASE"
        );
        assert_eq!(
            name("postgres://a:1?dbname=shop"),
            "postgres://a:1?dbname=shop&hostaddr=PGHOSTADDR"
        );
        assert_eq!(
            name("postgres://a:1/shop?hostaddr=::1"),
            "postgres://a:1/shop?hostaddr=::1"
        );
        assert_eq!(name("redis://a"), "redis://a");
    }
}
