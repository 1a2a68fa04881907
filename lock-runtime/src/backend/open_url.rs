//! Creates a backend from its URL.

use std::borrow::Cow;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use ::url::{ParseError, Url};

use crate::backend::Backend;
use crate::backend::credentials_callback::Credentials;
use crate::backend::memory::MemoryBackend;
use crate::backend::redis::RedisBackend;
use crate::backend::redlock::RedlockBackend;
use crate::backend::tls::{Tls, TlsClient};
use crate::backend::transport::Network;
use crate::background::clock::ClockSource;
use crate::error::LockError;
use crate::options::DEFAULT_TTL;

const SCHEMES: &str = "`memory://`, `redis://`, `rediss://`, `unix://`, `redis+sentinel://`, `redis+cluster://`, `redlock://` or `postgres://` (and `valkey` for `redis` in each)";

/// The servers, as the user named them.
#[derive(Clone)]
pub(crate) enum BackendAddress {
    Url(String),
    /// The URLs of independent servers.
    Redlock(Vec<String>),
}

/// The settings that are not part of the URL.
#[derive(Clone)]
pub(crate) struct BackendSettings {
    /// The prefix of every key and channel.
    pub(crate) namespace: String,
    /// The ttl of a lock that sets none.
    pub(crate) default_ttl: Duration,
    pub(crate) tls: Option<Tls>,
    /// Created from `tls` when the first address needs it, because it takes a while to read the system's certificates.
    tls_client: Arc<OnceLock<TlsClient>>,
    pub(crate) credentials: Option<Credentials>,
    /// The address of PostgreSQL without a pooler.
    pub(crate) notifications_url: Option<String>,
    pub(crate) min_replicas: usize,
    /// `None`: only in the empty namespace.
    pub(crate) turns_for_pollers: Option<bool>,
    /// True if the backend opens a connection on each runtime that acquires locks.
    pub(crate) runtime_connections: bool,
    /// True if the manager acquires no locks. Its user may have fewer permissions than a program that locks.
    pub(crate) is_operator: bool,
    /// `None`: the network of the operating system.
    pub(crate) network: Option<Arc<dyn Network>>,
}

impl Default for BackendSettings {
    fn default() -> Self {
        Self {
            namespace: "lock:".to_owned(),
            default_ttl: DEFAULT_TTL,
            tls: None,
            tls_client: Arc::default(),
            credentials: None,
            notifications_url: None,
            min_replicas: 0,
            turns_for_pollers: None,
            // A runtime without I/O panics when a connection is opened on it. With `panic = "abort"` that would end the
            // process.
            runtime_connections: cfg!(panic = "unwind"),
            is_operator: false,
            network: None,
        }
    }
}

impl BackendSettings {
    /// The TLS client, created at the first call.
    ///
    /// # Errors
    ///
    /// [`LockError::InvalidUrl`] if TLS is not compiled in or there is no crypto provider, [`LockError::InvalidOption`]
    /// if the certificates cannot be used.
    pub(crate) fn tls_client(&self) -> Result<TlsClient, LockError> {
        if let Some(client) = self.tls_client.get() {
            return Ok(client.clone());
        }
        let client = TlsClient::new(self.tls.as_ref())?;
        Ok(self.tls_client.get_or_init(|| client).clone())
    }
}

/// Creates the backend, without connecting.
///
/// # Errors
///
/// [`LockError::InvalidUrl`] with the part that is wrong, or [`LockError::InvalidOption`]. No error contains the URL,
/// because it may have a password.
pub(crate) fn open(
    address: &BackendAddress,
    settings: &BackendSettings,
) -> Result<(Arc<dyn Backend>, ClockSource), LockError> {
    // Not the cached client: the same builder may have other certificates now.
    let settings = &BackendSettings {
        tls_client: Arc::default(),
        ..settings.clone()
    };
    let is_postgres = matches!(address, BackendAddress::Url(url) if url.to_ascii_lowercase().starts_with("postgres"));
    if settings.notifications_url.is_some() && !is_postgres {
        return Err(LockError::InvalidOption {
            key: None,
            option: "notifications_url",
            reason: "it is for `postgres://` only; leave it out".to_owned(),
        });
    }
    let backend = match address {
        BackendAddress::Url(url) => open_url(&replace_valkey(url), settings)?,
        BackendAddress::Redlock(urls) => {
            let urls = urls
                .iter()
                .map(|url| single_server_url(url))
                .collect::<Result<Vec<_>, _>>()?;
            Arc::new(RedlockBackend::new(&urls, settings)?)
        }
    };
    let is_in_process = matches!(address, BackendAddress::Url(url) if url.starts_with("memory:"));
    let clock_source = match (&settings.network, is_in_process) {
        (Some(_), _) => ClockSource::Simulated,
        (None, true) => ClockSource::PausedOrReal,
        (None, false) => ClockSource::Real,
    };
    Ok((backend, clock_source))
}

/// Replaces `valkey` at the beginning of the scheme by `redis`, which means the same.
fn replace_valkey(url: &str) -> Cow<'_, str> {
    match url.split_at_checked("valkey".len()) {
        Some((start, rest)) if start.eq_ignore_ascii_case("valkey") => Cow::Owned(format!("redis{rest}")),
        _ => Cow::Borrowed(url),
    }
}

/// Finds a `/`, `?` or `#` in the user or password. A URL parser takes it for the end of the host, and would name the
/// port, the path or the query as the wrong part.
fn check_login(url: &str) -> Result<(), LockError> {
    let (scheme, rest) = url.split_once("://").unwrap_or_default();
    let (authority, after) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
    let has_login = !["memory", "unix"].contains(&&*scheme.to_ascii_lowercase());
    if !has_login || authority.contains('@') || !after.contains('@') || after.contains("sentinel_password=") {
        return Ok(());
    }
    Err(invalid(
        "user and password",
        "there is a `/`, `?` or `#` in them, which ends them too early; write `%2F` for `/`, `%3F` for `?` and `%23` for `#`",
    ))
}

fn open_url(url: &str, settings: &BackendSettings) -> Result<Arc<dyn Backend>, LockError> {
    let scheme = match url.split_once("://") {
        Some((scheme, _)) => scheme.to_ascii_lowercase(),
        None => return Err(invalid("scheme", format!("there is none; begin with {SCHEMES}"))),
    };
    check_login(url)?;
    match scheme.as_str() {
        "memory" => open_memory(&parse(url)?, settings),
        "redis" | "rediss" | "unix" => Ok(Arc::new(RedisBackend::single(&parse(url)?, settings)?)),
        "redis+sentinel" | "rediss+sentinel" => {
            let (hosts, service) = HostList::split(url)?.service()?;
            Ok(Arc::new(RedisBackend::sentinel(&hosts.urls()?, &service, settings)?))
        }
        "redis+cluster" | "rediss+cluster" => {
            let hosts = HostList::split(url)?;
            if !matches!(hosts.path.trim_matches('/'), "" | "0") {
                return Err(invalid("database", "a Redis Cluster has number 0 only; leave it out"));
            }
            Ok(Arc::new(RedisBackend::cluster(&hosts.urls()?, settings)?))
        }
        "redlock" => Ok(Arc::new(RedlockBackend::new(&HostList::split(url)?.urls()?, settings)?)),
        #[cfg(feature = "postgres")]
        "postgres" | "postgresql" => Ok(Arc::new(super::postgres::PostgresBackend::new(url, settings)?)),
        #[cfg(not(feature = "postgres"))]
        "postgres" | "postgresql" => Err(invalid(
            "scheme",
            "PostgreSQL is not compiled in; run `cargo add lock-runtime --features postgres`",
        )),
        _ => Err(invalid("scheme", format!("`{scheme}://` is unknown; use {SCHEMES}"))),
    }
}

pub(crate) fn invalid(part: &'static str, reason: impl Into<String>) -> LockError {
    LockError::InvalidUrl {
        part,
        reason: reason.into(),
    }
}

/// A URL with several `host:port`. The standard for URLs does not allow that, so it is split here.
struct HostList<'a> {
    /// The scheme of the URL for one host.
    scheme: &'static str,
    /// `user:password@`, or empty.
    credentials: &'a str,
    hosts: Vec<&'a str>,
    path: &'a str,
    /// The query and the fragment, with their `?` and `#`, or empty.
    rest: &'a str,
}

impl<'a> HostList<'a> {
    fn split(url: &'a str) -> Result<Self, LockError> {
        let (scheme, rest) = url.split_once("://").unwrap_or_default();
        let scheme = if scheme.to_ascii_lowercase().starts_with("rediss") {
            "rediss"
        } else {
            "redis"
        };
        let (authority, rest) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
        let (path, rest) = rest.split_at(rest.find(['?', '#']).unwrap_or(rest.len()));
        let (credentials, hosts) = authority.split_at(authority.rfind('@').map_or(0, |at| at + 1));
        if credentials.trim_end_matches('@').contains('@') {
            return Err(invalid(
                "user and password",
                "they stand once, before the first host, for all of them; in a password write `%40` for `@`",
            ));
        }
        let hosts: Vec<&str> = hosts.split(',').map(str::trim).collect();
        if let Some(index) = hosts.iter().position(|host| host.is_empty()) {
            return Err(invalid(
                "host",
                format!("number {} is empty; write `host:port,host:port,host:port`", index + 1),
            ));
        }
        Ok(Self {
            scheme,
            credentials,
            hosts,
            path,
            rest,
        })
    }

    /// Splits the service name from the path.
    fn service(self) -> Result<(Self, String), LockError> {
        let path = self.path.trim_start_matches('/');
        let (service, path) = path.split_at(path.find('/').unwrap_or(path.len()));
        if service.is_empty() {
            return Err(invalid(
                "service",
                "the name of the master is missing; write for example `redis+sentinel://host:26379,host:26379/mymaster`",
            ));
        }
        let service = percent_encoding::percent_decode_str(service)
            .decode_utf8()
            .map_err(|_| invalid("service", "it is no text"))?
            .into_owned();
        Ok((Self { path, ..self }, service))
    }

    /// One URL for each host.
    fn urls(&self) -> Result<Vec<Url>, LockError> {
        let Self {
            scheme,
            credentials,
            path,
            rest,
            ..
        } = self;
        self.hosts
            .iter()
            .map(|host| parse(&format!("{scheme}://{credentials}{host}{path}{rest}")))
            .collect()
    }
}

/// Parses the URL of one of several independent servers.
fn single_server_url(url: &str) -> Result<Url, LockError> {
    check_login(url)?;
    let url = parse(&replace_valkey(url))?;
    match url.scheme() {
        "redis" | "rediss" | "unix" => Ok(url),
        scheme => Err(invalid(
            "scheme",
            format!("`{scheme}://` is no single server; each is a `redis://`, `rediss://` or `unix://` URL"),
        )),
    }
}

fn open_memory(url: &Url, settings: &BackendSettings) -> Result<Arc<dyn Backend>, LockError> {
    if settings.min_replicas > 0 {
        return Err(LockError::InvalidOption {
            key: None,
            option: "min_replicas",
            reason: "`memory://` has no replicas; leave it out".to_owned(),
        });
    }
    if !url.path().trim_matches('/').is_empty() || url.query().is_some() || url.port().is_some() {
        return Err(invalid(
            "path",
            "`memory://` takes nothing but a name; write `memory://` or `memory://name`",
        ));
    }
    Ok(Arc::new(match url.host_str() {
        None | Some("") => MemoryBackend::private(),
        Some(name) => MemoryBackend::named(name),
    }))
}

fn parse(url: &str) -> Result<Url, LockError> {
    Url::parse(url).map_err(|error| match error {
        ParseError::EmptyHost => invalid("host", "it is missing; write for example `redis://127.0.0.1:6379`"),
        ParseError::InvalidPort if url.contains(',') => invalid(
            "port",
            "it is no number; several servers are named by `redis+sentinel://`, `redis+cluster://` or `redlock://`",
        ),
        ParseError::InvalidPort => invalid("port", "it is no number from 1 to 65535"),
        ParseError::IdnaError
        | ParseError::InvalidIpv4Address
        | ParseError::InvalidIpv6Address
        | ParseError::InvalidDomainCharacter => invalid("host", format!("{error}; write a name or an address")),
        error => invalid(
            "URL",
            format!("{error}; write for example `redis://user:password@host:6379/0`"),
        ),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn part(url: &str) -> &'static str {
        match open(&BackendAddress::Url(url.to_owned()), &BackendSettings::default()) {
            Err(LockError::InvalidUrl { part, .. }) => part,
            Err(other) => panic!("{url}: {other}"),
            Ok(_) => panic!("{url} was taken"),
        }
    }

    #[test]
    fn each_wrong_part_is_named() {
        assert_eq!(part("localhost:6379"), "scheme");
        assert_eq!(part("http://localhost"), "scheme");
        assert_eq!(part("redlock://a:1,,b:2"), "host");
        assert_eq!(part("redlock://a:1,b:x"), "port");
        assert_eq!(part("redlock://u:p@a:1,u:p@b:2"), "user and password");
        assert_eq!(part("redis+sentinel://a:1,b:2"), "service");
        assert_eq!(part("redis+sentinel://a:1,b:2/main/x"), "database");
        assert_eq!(part("redis+sentinel://a:1/main?wait=3"), "query");
        assert_eq!(part("redis+cluster://a:1,b:2/3"), "database");
        assert_eq!(part("redis://localhost:99999"), "port");
        assert_eq!(part("redis://"), "host");
        assert_eq!(part("redis://[::1"), "host");
        assert_eq!(part("redis://localhost/zero"), "database");
        assert_eq!(part("redis://localhost/-1"), "database");
        assert_eq!(part("redis://localhost/?protocol=resp9"), "query");
        assert_eq!(part("redis://localhost/?timeout=3"), "query");
        assert_eq!(part("rediss://localhost/#insecure"), "fragment");
        assert_eq!(part("unix://"), "path");
        assert_eq!(part("memory://name/path"), "path");
    }

    #[test]
    fn no_error_shows_the_password() {
        for url in [
            "redis://u:s3cret@localhost:99999",
            "redis://u:s3cret@localhost/x",
            "what://u:s3cret@localhost",
            // A URL parser takes `1` for the port.
            "redis://u:1?s3cret@localhost",
            "redis+cluster://u:1?s3cret@a:1,b:2",
            "redis+sentinel://u:1/main?s3cret=x@a:1,b:2",
            "unix:///path?s3cret@localhost",
        ] {
            let error = open(&BackendAddress::Url(url.to_owned()), &BackendSettings::default())
                .err()
                .expect("the URL is wrong");
            assert!(!format!("{error} {error:?}").contains("s3cret"), "{error}");
        }
    }
}
