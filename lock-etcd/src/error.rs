//! Classifies etcd errors as permanent (an operator must act) or temporary (a retry may succeed).

use etcd_client::Error;
use lock_runtime::store::StoreError;

pub(crate) const OUTDATED_TOKEN: &str = "revision of auth store is old";
const LOG_IN: &str = "pass the right user and password with `ConnectOptions::with_user`";

/// Substrings of etcd's permanent errors, each with advice on how to fix it. The gRPC status codes
/// are ambiguous, so etcd's own client also matches on messages (`rpctypes/error.go`).
const CURES: [(&str, &str); 4] = [
    (
        "database space exceeded",
        "get the revision from `etcdctl endpoint status -w json`, then run `etcdctl compact REVISION`, \
         `etcdctl defrag` (one member at a time) and `etcdctl alarm disarm`. To prevent a recurrence, start etcd with \
         `--auto-compaction-retention=1h`",
    ),
    (
        "permission denied",
        "run `etcdctl role grant-permission ROLE --prefix=true readwrite NAMESPACE`, where NAMESPACE is the lock \
         namespace (default `lock:`)",
    ),
    ("authentication failed", LOG_IN),
    ("user name is empty", LOG_IN),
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
        Error::InvalidArgs(_) | Error::InvalidUri(_) | Error::TransportError(_) => StoreError::permanent(format!(
            "invalid etcd endpoint or TLS settings ({error}); write `http://host:2379`, or enable the feature \
             `tls-ring` and write `https://host:2379`"
        )),
        _ => StoreError::new(error),
    }
}
