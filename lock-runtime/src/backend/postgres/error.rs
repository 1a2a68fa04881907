//! Converts PostgreSQL errors into errors that say what to do. The codes are from appendix A of the
//! PostgreSQL manual.

use std::error::Error as _;
use std::io;

use tokio_postgres::Error;
use tokio_postgres::error::Severity;
use tokio_rustls::rustls;

use crate::backend::BackendErrorKind::{Permanent, Transient};
use crate::backend::net::tls;
use crate::backend::{Applied, BackendError};

pub(super) fn classify(error: Error) -> BackendError {
    let failure = match error.as_db_error() {
        Some(refusal) => {
            let (kind, advice) = match refusal.code().code() {
                "42501" => (
                    Permanent,
                    "; run the GRANT statements of `lock_runtime::guide::postgres` for this role",
                ),
                "25006" => (
                    Transient,
                    "; the URL must lead to the primary, and its role must not be read-only",
                ),
                "53100" => (Transient, "; the disk of the server is full"),
                "53300" => (Transient, "; each lock manager needs up to 5 connections"),
                "55P03" => (
                    Transient,
                    "; another session blocks the schema `distributed_lock`, see `pg_stat_activity`",
                ),
                _ => (Transient, ""),
            };
            // The errors that have advice above occur before the commit, so nothing was applied.
            // Other errors may occur after the commit, or come from a pooler.
            let is_rolled_back = !advice.is_empty() && refusal.parsed_severity() == Some(Severity::Error);
            let applied = if is_rolled_back { Applied::No } else { Applied::Unknown };
            BackendError::new(
                kind,
                applied,
                format!("PostgreSQL refused: {}{advice}", refusal.message()),
            )
        }
        None => {
            let cause = error.source().map_or_else(|| error.to_string(), ToString::to_string);
            let what = advice(&error, &cause);
            BackendError::new(Transient, Applied::Unknown, format!("{what} ({cause})"))
        }
    };
    BackendError {
        source: Some(error.into()),
        ..failure
    }
}

/// Explains an error that is not a reply of the server.
fn advice(error: &Error, cause: &str) -> String {
    let rustls = error
        .source()
        .and_then(|source| source.downcast_ref::<io::Error>()?.get_ref()?.downcast_ref());
    let advice = match rustls {
        // The general advice for this error is about Redis URLs.
        Some(rustls::Error::InvalidMessage(_)) => None,
        _ => error.source().and_then(tls::advice),
    };
    match advice {
        Some(advice) => advice
            .replace("`Tls::ca`", "`sslrootcert` or `Tls::ca`")
            .replace("`Tls::client`", "`sslcert` or `Tls::client`"),
        None if cause == "server does not support TLS" => {
            "PostgreSQL offers no TLS, which `sslmode`, `sslrootcert` or `.tls(…)` requires".to_owned()
        }
        None if cause == "server did not use channel binding" => {
            "`channel_binding=require` needs TLS, and a role that logs in with SCRAM-SHA-256".to_owned()
        }
        None if is_tls_error(error) => "the TLS handshake with PostgreSQL failed".to_owned(),
        None => "the connection to PostgreSQL failed".to_owned(),
    }
}

/// tokio-postgres reveals the kind of an error only in its text.
fn is_tls_error(error: &Error) -> bool {
    error.to_string().contains("TLS handshake")
}

/// Returns true if the TLS handshake has failed or the server has rejected the login. An attempt
/// with the other choice about TLS may then succeed.
pub(super) fn depends_on_tls(failure: &BackendError) -> bool {
    let error = failure
        .source
        .as_ref()
        .and_then(|source| source.downcast_ref::<Error>());
    error.is_some_and(|error| match error.code() {
        // PgBouncer reports all its errors as 08P01.
        Some(code) => code.code().starts_with("28") || code.code() == "08P01",
        None => is_tls_error(error),
    })
}

/// The part of the URL that is wrong, if the server refused a login because of it.
pub(super) fn wrong_part(failure: &BackendError) -> Option<&'static str> {
    let error = failure.source.as_ref()?.downcast_ref::<Error>()?;
    // `failure.reason` may describe two attempts, so match on the text of this one.
    let reason = error.source()?.to_string();
    match error.code().map(|code| code.code()) {
        Some("28P01" | "28000") => Some("user and password"),
        Some("3D000") => Some("database"),
        // PgBouncer has one code for all its errors.
        Some("08P01") if reason.contains("authentication failed") => Some("user and password"),
        Some("08P01") if reason.contains("database") && !reason.contains("system") => Some("database"),
        None if reason.contains("password missing") => Some("user and password"),
        _ => None,
    }
}

pub(super) fn no_reply(applied: Applied) -> BackendError {
    let reason = "PostgreSQL did not reply in time; it hangs, is overloaded, waits for a synchronous standby, or the network is down";
    BackendError::new(Transient, applied, reason)
}

pub(super) fn unreadable_reply() -> BackendError {
    let reason = "a function of the schema `distributed_lock` gave an unexpected reply; run `lock_runtime::postgres::SCHEMA` again";
    BackendError::new(Permanent, Applied::Unknown, reason)
}
