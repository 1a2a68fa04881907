//! Checks every etcd member when the store is created, so that configuration errors show up before
//! a failover.

use std::collections::BTreeSet;
use std::time::Duration;

use etcd_client::{Client, StatusResponse};
use futures_util::future::join_all;
use lock_runtime::store::StoreError;
use tokio::time::timeout;

use crate::error::says;
use crate::members::Members;

const TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the Raft term, or 0 if it is unknown.
pub(crate) async fn check_members(members: impl IntoIterator<Item = Members>) -> Result<u64, StoreError> {
    let ask = async |member: Members| {
        let no_reply = || StoreError::new("etcd did not reply; check the endpoints and the network");
        timeout(TIMEOUT, member.send(status))
            .await
            .unwrap_or_else(|_| Err(no_reply()))
    };
    let (mut statuses, mut failures) = (Vec::new(), Vec::new());
    for (index, reply) in join_all(members.into_iter().map(ask)).await.into_iter().enumerate() {
        match reply {
            Ok(status) => statuses.push(status),
            Err(error) if error.is_permanent() => return Err(error),
            Err(error) => failures.push((index + 1, error)),
        }
    }
    if statuses.is_empty() {
        let empty = || StoreError::permanent("the list of etcd endpoints is empty");
        return Err(failures.pop().map_or_else(empty, |(_, error)| error));
    }
    for (endpoint, error) in failures {
        tracing::warn!(endpoint, %error, "an etcd endpoint is unavailable, so the others are used; `endpoint` is its \
            position in your list, counted from 1");
    }
    let statuses = statuses.iter().flatten();
    let term = statuses.clone().map(StatusResponse::raft_term).max();
    let clusters = statuses
        .clone()
        .filter_map(|status| Some(status.header()?.cluster_id()));
    if clusters.collect::<BTreeSet<_>>().len() > 1 {
        return Err(StoreError::permanent(
            "the endpoints belong to different etcd clusters, so locks would not be exclusive; list the endpoints of \
             a single cluster",
        ));
    }
    if let Some(version) = statuses
        .map(StatusResponse::version)
        .find(|version| revokes_live_leases(version))
    {
        tracing::warn!(
            version,
            "this etcd version can revoke live leases after a leader stall, letting two callers hold the same lock; \
             upgrade to 3.5.13+ or 3.4.31+"
        );
    }
    Ok(term.unwrap_or(0))
}

/// Returns the member's status, or `None` if access is denied. Some etcd versions require `root`.
async fn status(mut client: Client) -> Result<Option<StatusResponse>, etcd_client::Error> {
    match client.status().await {
        Err(error) if says(&error, "permission denied") => Ok(None),
        reply => reply.map(Some),
    }
}

/// Returns true if this version can revoke a lease that is still being renewed (etcd issue 15247).
fn revokes_live_leases(version: &str) -> bool {
    let numbers: Vec<u32> = version
        .split(['.', '-'])
        .map_while(|number| number.parse().ok())
        .collect();
    matches!(numbers[..], [3, ..4, ..] | [3, 4, ..31, ..] | [3, 5, ..13, ..])
}

#[cfg(test)]
mod tests {
    use super::revokes_live_leases;

    #[test]
    fn only_unfixed_etcd_versions_revoke_live_leases() {
        assert_eq!(["3.3.27", "3.4.30", "3.5.12"].map(revokes_live_leases), [true; 3]);
        assert_eq!(
            ["3.4.31", "3.5.13", "3.6.0-rc.1", ""].map(revokes_live_leases),
            [false; 4]
        );
    }
}
