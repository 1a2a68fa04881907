//! Classifies etcd errors as permanent (an operator must act) or temporary (a retry may succeed).

use etcd_client::Error;
use lock_runtime::store::StoreError;

pub(crate) const OUTDATED_TOKEN: &str = "revision of auth store is old";

const SMALLER_RESULT: &str = "return less than 1.5 MiB from a function with `once`";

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
        Error::GRpcStatus(status) => match CURES.iter().find(|(text, _)| status.message().contains(text)) {
            Some((_, cure)) => StoreError::permanent(format!("{}; {cure}", status.message())),
            None => {
                // Build the message here, because etcd-client's message omits the root cause.
                let cause = std::iter::successors(std::error::Error::source(status), |cause| cause.source()).last();
                let cause = cause.map(|cause| format!(" ({cause})")).unwrap_or_default();
                StoreError::new(format!("a request to etcd failed: {}{cause}", status.message()))
            }
        },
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
        Error::Internal(message) => StoreError::new(message.clone()),
        _ => StoreError::new(error),
    }
}
