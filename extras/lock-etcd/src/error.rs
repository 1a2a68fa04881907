//! Decides of an etcd error whether a retry may succeed, and whether the cluster is away.

use std::error::Error as StdError;
use std::io::{self, ErrorKind};

use etcd_client::Error;
use lock_runtime::store::StoreError;

pub(crate) const OUTDATED_TOKEN: &str = "revision of auth store is old";

const SMALLER_RESULT: &str = "return less than 1.5 MiB from a function with `once`";

/// The gRPC status codes `CANCELLED`, `DEADLINE_EXCEEDED`, `RESOURCE_EXHAUSTED` and `UNAVAILABLE`.
/// With them, a member says that it is stopping, slow, busy or without a leader.
const CANNOT_SERVE: [i32; 4] = [1, 4, 8, 14];

/// Substrings of etcd's permanent errors, each with advice on how to fix it. The gRPC status codes
/// are ambiguous, so etcd's own client also matches on messages (`rpctypes/error.go`).
const CURES: [(&str, &str); 6] = [
    ("request is too large", SMALLER_RESULT),
    ("larger than max", SMALLER_RESULT),
    (
        "database space exceeded",
        "to free space, run `etcdctl compact REVISION` with the revision from `etcdctl endpoint status -w json`, then \
         `etcdctl defrag` on one member at a time, then `etcdctl alarm disarm`; to prevent a recurrence, start etcd \
         with `--auto-compaction-retention=1h`",
    ),
    (
        "permission denied",
        "run `etcdctl role grant-permission ROLE --prefix=true readwrite NAMESPACE`, where NAMESPACE is the lock \
         namespace (default `lock:`)",
    ),
    (
        "authentication failed",
        "pass the right user and password with `ConnectOptions::with_user`",
    ),
    (
        "user name is empty",
        "etcd requires a login, so pass a user and password with `ConnectOptions::with_user`",
    ),
];

pub(crate) fn says(error: &Error, text: &str) -> bool {
    matches!(error, Error::GRpcStatus(status) if status.message().contains(text))
}

/// Returns true if the request has certainly had no effect.
pub(crate) fn was_rejected(error: &Error) -> bool {
    ["connect error", "no leader", OUTDATED_TOKEN]
        .iter()
        .any(|text| says(error, text))
}

pub(crate) fn classify(error: Error) -> StoreError {
    match &error {
        Error::GRpcStatus(status) => classify_status(status.code().into(), status.message(), status.source()),
        Error::InvalidUri(cause) => StoreError::permanent(format!(
            "invalid etcd endpoint: {cause}; write `http://host:2379` or `https://host:2379`"
        )),
        // etcd-client's message names its own features, which differ from this crate's.
        Error::InvalidArgs(cause) if cause.starts_with("HTTPS URLs") => StoreError::permanent(
            "an `https://` etcd endpoint requires the `tls-ring` or `tls-aws-lc-rs` feature of `lock-etcd`",
        ),
        Error::InvalidArgs(cause) => StoreError::permanent(format!("invalid etcd endpoint or TLS settings: {cause}")),
        Error::TransportError(outer) => {
            let cause = std::error::Error::source(outer).map_or_else(|| outer.to_string(), ToString::to_string);
            StoreError::permanent(format!("invalid etcd endpoint or TLS settings: {cause}"))
        }
        Error::IoError(_) => StoreError::new(error),
        Error::Internal(message) => StoreError::retryable(message.clone()),
        _ => StoreError::retryable(error),
    }
}

/// A status has a `source` if the connection has failed, and none if a member has sent it.
fn classify_status(code: i32, message: &str, source: Option<&(dyn StdError + 'static)>) -> StoreError {
    if let Some((_, cure)) = CURES.iter().find(|(text, _)| message.contains(text)) {
        return StoreError::permanent(format!("{message}; {cure}"));
    }
    // Build the message here, because etcd-client's message omits the root cause.
    let Some(cause) = std::iter::successors(source, |&cause| cause.source()).last() else {
        let reason = format!("a request to etcd failed: {message}");
        if CANNOT_SERVE.contains(&code) {
            return StoreError::new(reason);
        }
        return StoreError::retryable(reason);
    };
    let reason = format!("a request to etcd failed: {message} ({cause})");
    // That is how rustls reports a certificate that either side has rejected.
    let is_tls_error = cause
        .downcast_ref::<io::Error>()
        .is_some_and(|error| error.kind() == ErrorKind::InvalidData);
    if is_tls_error {
        StoreError::retryable(format!(
            "{reason}; check the certificates in `ConnectOptions::with_tls`"
        ))
    } else {
        StoreError::new(reason)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether a retry may help, and whether the cluster is away.
    type Answers = (bool, bool);
    const MISTAKE: Answers = (false, false);
    const RETRYABLE: Answers = (true, false);
    const OUTAGE: Answers = (true, true);

    #[test]
    #[rustfmt::skip]
    fn failures_are_classified() {
        let sent = |code, message| classify_status(code, message, None);
        let broken = |code, kind: ErrorKind| classify_status(code, "transport error", Some(&io::Error::from(kind)));
        let arguments = |text: &str| classify(Error::InvalidArgs(text.to_owned()));
        let table = [
            (sent(3, "etcdserver: request is too large"),                  MISTAKE),
            (sent(8, "grpc: received message larger than max"),            MISTAKE),
            (sent(8, "etcdserver: mvcc: database space exceeded"),         MISTAKE),
            (sent(7, "etcdserver: permission denied"),                     MISTAKE),
            (sent(3, "etcdserver: authentication failed"),                 MISTAKE),
            (sent(3, "etcdserver: user name is empty"),                    MISTAKE),
            (arguments("HTTPS URLs are only supported with a feature"),    MISTAKE),
            (arguments("empty endpoints"),                                 MISTAKE),
            (sent(1, "context canceled"),                                  OUTAGE),
            (sent(4, "context deadline exceeded"),                         OUTAGE),
            (sent(8, "etcdserver: too many requests"),                     OUTAGE),
            (sent(14, "etcdserver: no leader"),                            OUTAGE),
            (broken(14, ErrorKind::ConnectionRefused),                     OUTAGE),
            (broken(2, ErrorKind::ConnectionReset),                        OUTAGE),
            (classify(Error::IoError(ErrorKind::BrokenPipe.into())),       OUTAGE),
            (broken(14, ErrorKind::InvalidData),                           RETRYABLE),
            (sent(16, "etcdserver: invalid auth token"),                   RETRYABLE),
            (sent(3, OUTDATED_TOKEN),                                      RETRYABLE),
            (sent(5, "etcdserver: requested lease not found"),             RETRYABLE),
            (sent(12, "unknown service etcdserverpb.KV"),                  RETRYABLE),
            (classify(Error::Internal("a reply was lost".to_owned())),     RETRYABLE),
            (classify(Error::LeaseKeepAliveError("not found".to_owned())), RETRYABLE),
        ];
        for (error, expected) in table {
            assert_eq!((!error.is_permanent(), error.is_outage()), expected, "{error}");
        }
    }
}
