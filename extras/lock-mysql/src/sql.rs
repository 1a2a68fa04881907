//! The parts that statements are made of.
//!
//! Statements are sent as text, because preparing one costs a round trip on each connection, and
//! prepared statements cannot share a message. All text from outside must go through [`literal`].

use std::time::Duration;

pub(crate) const LOCKS: &str = "distributed_lock_locks";
pub(crate) const VALUES: &str = "distributed_lock_values";
pub(crate) const STATE: &str = "distributed_lock_state";

/// The server's time in microseconds. It moves on while a statement waits for a row, so a delayed
/// renewal cannot shorten a later one.
///
/// **On a read-only server, it overflows.** An administrator may write there, and anybody may read.
/// So each write uses the clock, and each request ends with a statement that selects it.
/// `read_only` is a part of an expression, because MariaDB 10.11 reads a switch that is selected by
/// itself beside an aggregate as 0.
pub(crate) const CLOCK: &str =
    "CAST(UNIX_TIMESTAMP(SYSDATE(6)) * 1000000 AS SIGNED) * IF(CONCAT(@@global.read_only) IN ('0', 'OFF'), 1, 1000000)";

/// Returns a hexadecimal literal. It needs no escaping, in any character set or `sql_mode`.
pub(crate) fn literal(bytes: impl AsRef<[u8]>) -> String {
    const DIGITS: &[u8; 16] = b"0123456789abcdef";
    let mut literal = String::from("x'");
    for byte in bytes.as_ref() {
        literal.push(DIGITS[usize::from(byte >> 4)].into());
        literal.push(DIGITS[usize::from(byte & 15)].into());
    }
    literal + "'"
}

/// Returns an expression for `ttl` from now. The limit keeps the sum within a `BIGINT`.
pub(crate) fn expiry(ttl: Duration) -> String {
    format!("{CLOCK} + {}", ttl.as_micros().min(1 << 62))
}
