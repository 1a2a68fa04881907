//! Converts PostgreSQL errors into errors that say what to do. The codes are from appendix A of the
//! PostgreSQL manual.

use std::error::Error as _;
use std::io;

use tokio_postgres::Error;
use tokio_postgres::error::{Severity, SqlState};
use tokio_rustls::rustls::{self, CertificateError};

use crate::backend::BackendErrorKind::{Permanent, Transient};
use crate::backend::net::tls;
use crate::backend::{Applied, BackendError};

/// A part of every message about a missing permission in our schema.
pub(super) const GRANT_ADVICE: &str =
    "; give this role access with the GRANT statements in `lock_runtime::guide::postgres`";

/// The guide's statements do not help if an administrator has hidden a part of the catalog.
const CATALOG_ADVICE: &str = "; that is a part of the system catalog, so have a superuser grant this role access to it";

const ROW_SECURITY_ADVICE: &str =
    "; run `ALTER TABLE … DISABLE ROW LEVEL SECURITY`, or create a policy that allows this role everything";

pub(super) fn classify(error: Error) -> BackendError {
    let mut failure = match error.as_db_error() {
        Some(refusal) => {
            let is_error = refusal.parsed_severity() == Some(Severity::Error);
            let (kind, advice) = match refusal.code().code() {
                "42501" if refusal.message().contains("row-level security") => (Permanent, ROW_SECURITY_ADVICE),
                // A refused login is fatal, and names a database, whose name may begin with `pg_`.
                "42501" if is_error && names_catalog(refusal.message()) => (Permanent, CATALOG_ADVICE),
                "42501" => (Permanent, GRANT_ADVICE),
                "25006" => (
                    Transient,
                    "; if this outlasts a failover, check that the URL has the primary, and that \
                     `default_transaction_read_only` is off for this user",
                ),
                "53100" => (Transient, "; free up disk space on the server"),
                "53300" => (
                    Transient,
                    "; raise `max_connections` or the `CONNECTION LIMIT` of the role or database, or use a pooler \
                     (each lock manager needs up to 3 connections)",
                ),
                "55P03" => (
                    Transient,
                    "; another database session holds a table, row or advisory lock (find it in `pg_stat_activity`)",
                ),
                // A rejected login has the severity FATAL.
                "28000" if !is_error && refusal.message().contains("pg_hba.conf") => (
                    Transient,
                    "; the server's `pg_hba.conf` must allow this host, user, database and `sslmode`",
                ),
                _ => (Transient, ""),
            };
            // `advice` is non-empty only for the error codes listed above. Those errors occur
            // before the commit, so nothing was applied. Any other error may occur after the
            // commit, or come from a pooler, so its outcome is unknown.
            let is_rolled_back = !advice.is_empty() && is_error;
            let applied = if is_rolled_back { Applied::No } else { Applied::Unknown };
            let reason = format!("PostgreSQL error: {}{advice}", refusal.message());
            BackendError::new(kind, applied, reason)
        }
        None => {
            let cause = error.source().map_or_else(|| error.to_string(), ToString::to_string);
            BackendError::unknown(describe(&error, &cause))
        }
    };
    failure.source = Some(error.into());
    failure
}

/// Returns true if the message names an object of the catalog. It looks at each word, because the
/// message may be localized.
fn names_catalog(message: &str) -> bool {
    let mut words = message.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_');
    words.any(|word| word.starts_with("pg_"))
}

/// Returns the message for a connection or TLS error, with advice if the cause is known.
fn describe(error: &Error, cause: &str) -> String {
    let advice = match rustls_error(error) {
        // Skip `tls::advice`, because its text for this error is about Redis URLs.
        Some(rustls::Error::InvalidMessage(_)) => None,
        // Skip `tls::advice`, because its hint about client certificates applies only to Redis.
        Some(rustls::Error::AlertReceived(rustls::AlertDescription::HandshakeFailure)) => Some(
            "the server and this client have no TLS algorithm in common; check the server's `ssl_ciphers`, \
             `ssl_ecdh_curve` and key type, and enable the `tls-aws-lc-rs` feature if the key is ECDSA P-521",
        ),
        _ => error.source().and_then(tls::advice),
    };
    match advice {
        Some(advice) => with_parameter_names(advice).replacen("; ", &format!(" (cause: {cause}); "), 1),
        None if cause == "server does not support TLS" => {
            "TLS is required, but the PostgreSQL server does not offer it; enable `ssl` on the server, or remove the \
             client's TLS settings"
                .to_owned()
        }
        None if cause == "server did not use channel binding" => {
            "`channel_binding=require` needs both TLS and SCRAM-SHA-256 authentication; enable both on the server, or \
             remove the parameter"
                .to_owned()
        }
        None if cause == "password missing" => {
            "PostgreSQL requires a password, but none was given; add it to the URL, or set `PGPASSWORD`".to_owned()
        }
        None if is_tls_error(error) => format!("the TLS handshake with PostgreSQL failed ({cause})"),
        None => format!("the connection to PostgreSQL failed ({cause})"),
    }
}

/// Adds the equivalent URL parameter wherever `text` names a method of `Tls`.
pub(super) fn with_parameter_names(text: &str) -> String {
    text.replace("`Tls::ca`", "`Tls::ca` or the URL parameter `sslrootcert`")
        .replace("`Tls::client`", "`Tls::client` or the URL parameter `sslcert`")
}

/// Matches on the message, because tokio-postgres does not expose the kind of an error.
fn is_tls_error(error: &Error) -> bool {
    error.to_string().contains("TLS handshake")
}

fn rustls_error(error: &Error) -> Option<&rustls::Error> {
    error.source()?.downcast_ref::<io::Error>()?.get_ref()?.downcast_ref()
}

/// Returns true if the server's certificate was rejected for a reason that libpq may not share,
/// such as its version or its algorithms. libpq would encrypt, so this client must not do less.
fn is_unsupported_certificate(error: &Error) -> bool {
    use CertificateError::{BadSignature, ExpiredContext, InvalidPurposeContext, NotValidYetContext, UnknownIssuer};
    match rustls_error(error) {
        Some(rustls::Error::InvalidCertificate(error)) => !matches!(
            error,
            UnknownIssuer
                | BadSignature
                | ExpiredContext { .. }
                | NotValidYetContext { .. }
                | InvalidPurposeContext { .. }
        ),
        // The server sends no certificate if this client cannot use its type of key.
        Some(rustls::Error::AlertReceived(alert)) => *alert == rustls::AlertDescription::HandshakeFailure,
        _ => false,
    }
}

/// How far the cause of a statement's error reaches.
#[derive(Debug, Clone, Copy)]
pub(super) enum Scope {
    /// Another session would fare no better, as with a timeout or a full disk.
    Statement,
    /// A new session may help, for example because a `credentials` function gives it another role.
    Unknown,
    /// The session is broken or read-only, or the next login must create the schema.
    Session,
}

pub(super) fn scope_of(failure: &BackendError) -> Scope {
    // Bad data, a constraint, a deadlock, resources, limits, a lock timeout, a statement timeout,
    // and a RAISE.
    const OF_STATEMENT: [&str; 8] = ["22", "23", "40", "53", "54", "55", "57014", "P0"];
    // The connection, a read-only session, a lost prepared statement, no schema, and a shutdown.
    const OF_SESSION: [&str; 5] = ["08", "25", "26", "3F", "57P"];
    let error = client_error(failure).and_then(Error::as_db_error);
    let error = error.filter(|error| error.parsed_severity() == Some(Severity::Error));
    match error.map(|error| error.code().code()) {
        Some("42501") if failure.kind.is_final() => Scope::Statement,
        Some(code) if OF_STATEMENT.iter().any(|class| code.starts_with(class)) => Scope::Statement,
        Some(code) if !OF_SESSION.iter().any(|class| code.starts_with(class)) => Scope::Unknown,
        _ => Scope::Session,
    }
}

pub(super) fn is_server_full(failure: &BackendError) -> bool {
    client_error(failure).and_then(Error::code) == Some(&SqlState::TOO_MANY_CONNECTIONS)
}

fn client_error(failure: &BackendError) -> Option<&Error> {
    failure.source.as_ref()?.downcast_ref()
}

/// Returns true if the TLS handshake failed or the server rejected the login. In both cases, a
/// second attempt with TLS switched off (or on, if it was off) may succeed.
pub(super) fn depends_on_tls(failure: &BackendError) -> bool {
    client_error(failure).is_some_and(|error| match error.code() {
        // Class 28 is "invalid authorization". PgBouncer reports all its errors, including a
        // rejected login, as 08P01.
        Some(code) => code.code().starts_with("28") || code.code() == "08P01",
        None => is_tls_error(error) && !is_unsupported_certificate(error),
    })
}

/// If the login failed because of the user, password or database name, returns that part of the
/// URL, as named in `LockError::InvalidUrl`.
pub(super) fn wrong_part(failure: &BackendError) -> Option<&'static str> {
    let error = client_error(failure)?;
    // Match on the text of the source error, because `failure.reason` may combine the texts of two
    // login attempts, with and without TLS.
    let reason = error.source()?.to_string();
    match error.code().map(|code| code.code()) {
        // The server has not checked the password yet.
        Some("28000") if reason.contains("pg_hba.conf") => Some("login"),
        Some("28P01" | "28000") => Some("user and password"),
        Some("3D000") => Some("database"),
        // PgBouncer reports all its errors as 08P01, so only the text tells them apart.
        Some("08P01") if reason.contains("authentication failed") => Some("user and password"),
        Some("08P01") if reason.contains("database") && !reason.contains("system") => Some("database"),
        None if reason.contains("password missing") => Some("user and password"),
        _ => None,
    }
}

pub(super) fn no_reply(applied: Applied) -> BackendError {
    let reason = "PostgreSQL did not reply in time; check for a network problem, a hung or overloaded server, or a \
                  stalled synchronous standby";
    BackendError::new(Transient, applied, reason)
}

pub(super) fn row_is_locked() -> BackendError {
    BackendError::transient(
        "an open transaction is blocking this request by locking a row in the `distributed_lock` schema; find that \
         transaction in `pg_stat_activity` and end it",
    )
}

pub(super) fn unreadable_reply() -> BackendError {
    let reason = "a function in the `distributed_lock` schema returned an unexpected result; reinstall the schema by \
                  running the SQL in `lock_runtime::postgres::SCHEMA`";
    BackendError::new(Permanent, Applied::Unknown, reason)
}
