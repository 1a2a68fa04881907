//! Adds the cure to the driver's errors, and decides whether a retry can succeed.

use std::io::ErrorKind;

use lock_runtime::store::StoreError;
use sqlx::Error;
use sqlx::mysql::MySqlDatabaseError;

use crate::sql::{LOCKS, STATE, VALUES};

pub(crate) const NO_SUCH_TABLE: u16 = 1146;
pub(crate) const LOCK_WAIT_TIMEOUT: u16 = 1205;
pub(crate) const DEADLOCK: u16 = 1213;
pub(crate) const LOCK_NOWAIT: u16 = 3572;

const ALLOW_SESSIONS: &str = "allow 16 connections for each process that uses locks";
const USE_PRIMARY: &str = "connect to the primary, which accepts writes";
pub(crate) const USE_ROW_FORMAT: &str = "set `binlog_format` to ROW or MIXED";
pub(crate) const USE_TLS: &str = "enable the feature `tls-ring` or `tls-aws-lc-rs` of lock-mysql";
const USE_PASSWORD: &str = "let the user log in with `caching_sha2_password` or `mysql_native_password`";

/// Returns the number of an error that the server has sent.
pub(crate) fn number(error: &Error) -> Option<u16> {
    let error = error.as_database_error()?.try_downcast_ref::<MySqlDatabaseError>()?;
    Some(error.number())
}

pub(crate) fn explain(error: Error) -> StoreError {
    let reason = match &error {
        Error::Database(error) => error.to_string(),
        error => error.to_string(),
    };
    let permanent = |cure: &str| StoreError::permanent(format!("MySQL: {reason}; {cure}"));
    let transient = |cure: &str| StoreError::new(format!("MySQL: {reason}; {cure}"));
    match (number(&error), &error) {
        (Some(1045 | 1130 | 1698), _) => permanent(
            "check the user and the password in the URL, the hosts that the user may connect from, and whether the \
             user needs TLS",
        ),
        (Some(1820 | 1862 | 3118 | 4151), _) => permanent("unlock the user, or renew its password"),
        (Some(1251 | 1524), _) => permanent(USE_PASSWORD),
        (_, Error::Protocol(text)) if text.contains("authentication plugin") => permanent(USE_PASSWORD),
        (Some(4501), _) => permanent("connect to MySQL Router's read-write port, not to the one that splits reads"),
        (Some(1044 | 1049), _) => permanent("check the database in the URL, create it, and grant the user access"),
        (Some(1142 | 1143 | NO_SUCH_TABLE), _) if !names_our_table(&reason) => {
            permanent("check the triggers on the lock tables, because the locks do not use this table themselves")
        }
        (Some(1142 | 1143 | NO_SUCH_TABLE), _) => permanent(
            "run `lock_mysql::SCHEMA` (the file lock-mysql/src/schema.sql) as a user who may create tables, and \
             grant SELECT, INSERT, UPDATE and DELETE on its tables",
        ),
        (Some(1406), _) => permanent("shorten the namespace; together with a key, it must fit into 2,048 bytes"),
        (Some(1665), _) => permanent(USE_ROW_FORMAT),
        // A failover ends this state.
        (Some(1290 | 1792 | 1836), _) => transient(USE_PRIMARY),
        // The overflow that `CLOCK` provokes.
        (Some(1690), _) => read_only(),
        (Some(1040 | 1203 | 1226), _) => transient(ALLOW_SESSIONS),
        (Some(LOCK_WAIT_TIMEOUT), _) => transient("end the transaction or backup that blocks the lock tables"),
        (Some(3159), _) | (_, Error::Tls(_) | Error::Configuration(_)) => permanent(&format!(
            "{USE_TLS}, and check the server's TLS settings and `ssl-mode` in the URL"
        )),
        (_, Error::Io(error)) if matches!(error.kind(), ErrorKind::InvalidData | ErrorKind::NotFound) => {
            transient("check the server's certificate, and the host, `ssl-ca` and other paths in the URL")
        }
        _ => transient("check the server's health, the network, and the host and port in the URL"),
    }
}

fn names_our_table(reason: &str) -> bool {
    reason
        .split(['\'', '`', '.', ' '])
        .any(|word| [LOCKS, VALUES, STATE].contains(&word))
}

/// Returns true if the server or the user has too many sessions.
pub(crate) fn is_session_limit(error: &StoreError) -> bool {
    error.to_string().ends_with(ALLOW_SESSIONS)
}

pub(crate) fn no_reply() -> StoreError {
    StoreError::new("MySQL did not reply; check the server's health, the network, and the host and port in the URL")
}

pub(crate) fn read_only() -> StoreError {
    StoreError::new(format!("MySQL is read-only; {USE_PRIMARY}"))
}
