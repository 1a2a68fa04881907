//! The servers of a `postgres://` URL, and the byte streams to them.

use std::error::Error as _;
use std::io;
use std::path::Path;

use percent_encoding::percent_decode_str;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio_postgres::Config;
use tokio_postgres::config::{Host, SslMode};

use crate::backend::net::credentials::Credentials;
use crate::backend::net::socket::{self, TcpError};
use crate::backend::net::stream::Stream;
use crate::backend::net::tls::{self, TlsClient};
use crate::backend::settings::BackendSettings;
use crate::backend::{BackendError, BackendResult, cause, invalid};
use crate::error::LockError;

const DEFAULT_PORT: u16 = 5432;
/// The protocol's `SSLRequest` message. The server replies `S` or `N`.
const TLS_REQUEST: [u8; 8] = [0, 0, 0, 8, 4, 210, 22, 47];
const EXAMPLE: &str = "write for example `postgres://user:password@host:5432/database`";

#[derive(Clone)]
pub(super) struct Endpoint {
    host: Host,
    port: u16,
    encryption: Encryption,
    pub(super) config: Config,
    pub(super) credentials: Option<Credentials>,
}

#[derive(Clone)]
enum Encryption {
    Off,
    IfOffered(TlsClient),
    Required(TlsClient),
}

impl Endpoint {
    /// Returns one endpoint for each host of the URL, and at least one.
    pub(super) fn parse(url: &str, settings: &BackendSettings) -> Result<Vec<Self>, LockError> {
        let (scheme, rest) = url.split_once("://").unwrap_or_default();
        if !matches!(&*scheme.to_ascii_lowercase(), "postgres" | "postgresql") {
            return Err(invalid("scheme", format!("it is not `postgres://`; {EXAMPLE}")));
        }
        let (address, query) = rest.split_once('?').unwrap_or((rest, ""));
        if address.matches('@').count() > 1 {
            return Err(invalid("user and password", "they contain an `@`; encode it as `%40`"));
        }
        let (encryption, query) = parse_query(query, settings)?;
        let mut config = format!("postgres://{address}?{query}")
            .parse::<Config>()
            .map_err(|error| {
                let cause = error.source().map(ToString::to_string).unwrap_or_default();
                invalid(
                    if cause.contains("port") { "port" } else { "URL" },
                    format!("{cause}; {EXAMPLE}"),
                )
            })?;
        if config.get_hosts().is_empty() {
            return Err(invalid("host", format!("it is missing; {EXAMPLE}")));
        }
        // Turn off tokio-postgres's TLS, because `open_stream` does the handshake itself.
        config.ssl_mode(SslMode::Disable);
        if config.get_application_name().is_none() {
            config.application_name("distributed-lock");
        }
        let (hosts, ports) = (config.get_hosts(), config.get_ports());
        if ports.len() > 1 && ports.len() != hosts.len() {
            return Err(invalid(
                "port",
                format!("the numbers of hosts and ports differ; {EXAMPLE}"),
            ));
        }
        let endpoint = |(index, host): (usize, &Host)| Self {
            host: host.clone(),
            port: *ports.get(index).or(ports.first()).unwrap_or(&DEFAULT_PORT),
            encryption: encryption.clone(),
            config: config.clone(),
            credentials: settings.credentials.clone(),
        };
        Ok(hosts.iter().enumerate().map(endpoint).collect())
    }

    pub(super) async fn open_stream(&self) -> BackendResult<Box<dyn Stream>> {
        match &self.host {
            Host::Tcp(host) => self.open_tcp(host).await.map_err(|error| self.unreachable(host, error)),
            #[cfg(unix)]
            Host::Unix(folder) => socket::unix(&folder.join(format!(".s.PGSQL.{}", self.port)))
                .await
                .map_err(|error| self.unreachable(&folder.to_string_lossy(), error)),
        }
    }

    async fn open_tcp(&self, host: &str) -> io::Result<Box<dyn Stream>> {
        let connected = socket::tcp(host, self.port).await;
        let mut stream = connected.map_err(|(TcpError::UnknownHost(error) | TcpError::Unreachable(error))| error)?;
        let (Encryption::IfOffered(tls) | Encryption::Required(tls)) = &self.encryption else {
            return Ok(stream);
        };
        stream.write_all(&TLS_REQUEST).await?;
        match (stream.read_u8().await?, &self.encryption) {
            (b'S', _) => tls.connect(host, stream).await,
            (b'N', Encryption::IfOffered(_)) => Ok(stream),
            (b'N', _) => Err(io::Error::other(
                "it offers no TLS, which `sslmode` or `.tls(…)` requires",
            )),
            _ => Err(io::Error::other("the reply is not from a PostgreSQL server")),
        }
    }

    fn unreachable(&self, host: &str, error: io::Error) -> BackendError {
        let advice = tls::advice(&error).unwrap_or("check the server, and the host and port in the URL");
        let failure = BackendError::transient(format!(
            "cannot connect to PostgreSQL at {host}:{}{}; {advice}",
            self.port,
            cause(&error)
        ));
        BackendError {
            source: Some(error.into()),
            ..failure
        }
    }
}

/// Parses the TLS parameters, and returns the remaining ones for tokio-postgres.
fn parse_query(query: &str, settings: &BackendSettings) -> Result<(Encryption, String), LockError> {
    let (mut mode, mut certificates, mut client, mut others) =
        ("prefer", settings.tls.clone(), (None, None), Vec::new());
    for parameter in query.split('&').filter(|parameter| !parameter.is_empty()) {
        let (name, value) = parameter.split_once('=').unwrap_or((parameter, ""));
        let read_file = || {
            let path = percent_decode_str(value).decode_utf8_lossy();
            std::fs::read(Path::new(&*path))
                .map_err(|error| invalid("query", format!("cannot read `{name}` ({path}): {error}")))
        };
        match (name, value) {
            ("sslmode" | "ssl-mode", _) => mode = value,
            ("sslrootcert", "system") => certificates = Some(certificates.unwrap_or_default()),
            ("sslrootcert", _) => certificates = Some(certificates.unwrap_or_default().ca(read_file()?)),
            ("sslcert", _) => client.0 = Some(read_file()?),
            ("sslkey", _) => client.1 = Some(read_file()?),
            ("host" | "port" | "user" | "password" | "dbname" | "options" | "application_name", _) => {
                others.push(parameter)
            }
            // Accept and ignore these values, which match what the library does anyway.
            ("target_session_attrs", "read-write" | "primary") | ("channel_binding", "disable" | "prefer") => {}
            _ => {
                // Do not print the name if it may be part of a password.
                let which = if query.contains("password") || query.contains('@') {
                    "a parameter".to_owned()
                } else {
                    format!("`{name}`")
                };
                return Err(invalid(
                    "query",
                    format!(
                        "{which} is not supported; keep only `sslmode`, `sslrootcert`, `sslcert`, `sslkey`, `host`, `port`, `user`, `password`, `dbname`, `options` and `application_name`"
                    ),
                ));
            }
        }
    }
    match client {
        (Some(certificate), Some(key)) => {
            certificates = Some(certificates.unwrap_or_default().client(certificate, key))
        }
        (None, None) => {}
        _ => return Err(invalid("query", "`sslcert` and `sslkey` must be set together")),
    }
    let encryption = match (mode, &certificates) {
        ("disable", None) => Encryption::Off,
        ("disable", Some(_)) => {
            return Err(invalid(
                "query",
                "certificates are set, but `sslmode=disable`; write `sslmode=verify-full`",
            ));
        }
        ("prefer", None) => TlsClient::unverified().map_or(Encryption::Off, Encryption::IfOffered),
        ("prefer" | "require" | "verify-ca" | "verify-full", _) => {
            Encryption::Required(TlsClient::new(certificates.as_ref())?)
        }
        _ => {
            return Err(invalid(
                "query",
                "this `sslmode` is not supported; write `verify-full`, `prefer` or `disable`",
            ));
        }
    };
    Ok((encryption, others.join("&")))
}
