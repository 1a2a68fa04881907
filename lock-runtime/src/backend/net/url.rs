//! Parses URLs. Errors name the invalid part and never contain the password.

use url::{ParseError, Url};

use crate::backend::invalid;
use crate::error::LockError;

/// Detects an unescaped `/`, `?` or `#` in the user or password. A URL parser would treat that
/// character as the end of the host, and report an invalid port, path or query.
pub(crate) fn check_login(url: &str) -> Result<(), LockError> {
    let (scheme, rest) = url.split_once("://").unwrap_or_default();
    let (authority, after) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
    let has_login = !["memory", "unix"].contains(&&*scheme.to_ascii_lowercase());
    if !has_login || authority.contains('@') || !after.contains('@') || after.contains("sentinel_password=") {
        return Ok(());
    }
    Err(invalid(
        "user and password",
        "found an unescaped `/`, `?` or `#`; write `%2F` for `/`, `%3F` for `?` and `%23` for `#`",
    ))
}

pub(crate) fn parse(url: &str) -> Result<Url, LockError> {
    Url::parse(url).map_err(|error| match error {
        ParseError::EmptyHost => invalid(
            "host",
            "the host is missing; write a URL such as `redis://127.0.0.1:6379`",
        ),
        ParseError::InvalidPort if url.contains(',') => invalid(
            "port",
            "must be a single number from 1 to 65535; to list several servers, use `redis+sentinel://`, \
             `redis+cluster://` or `redlock://`",
        ),
        ParseError::InvalidPort => invalid("port", "must be a number from 1 to 65535"),
        ParseError::IdnaError
        | ParseError::InvalidIpv4Address
        | ParseError::InvalidIpv6Address
        | ParseError::InvalidDomainCharacter => {
            invalid("host", format!("{error}; write a valid host name or IP address"))
        }
        error => invalid(
            "URL",
            format!("{error}; write a URL such as `redis://user:password@host:6379/0`"),
        ),
    })
}
