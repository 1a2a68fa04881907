//! [`Report`]: what a server says about itself, in its replies to INFO, ROLE and CLUSTER NODES.

use std::time::Duration;

use redis::Value;

use crate::backend::redis::client::reply::text;
use crate::backend::redis::client::server_info::ServerInfo;

/// A replica acknowledges once a second, so one that has been silent for this many has stalled.
const STALLED_LAG: u64 = 10;

/// The default is the report of a server that tells nothing, which is accepted.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Report {
    /// `None` for a master.
    pub(super) other_role: Option<String>,
    /// The `maxmemory-policy`, if it makes the server evict keys.
    pub(super) eviction: Option<String>,
    pub(super) persistence: Persistence,
    /// The best one.
    pub(super) replica: Replica,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Persistence {
    #[default]
    AofOrUntold,
    /// There is no AOF, and CONFIG says so too. After a crash, such a server may be restarted at
    /// once, and its replica then copies the empty database.
    Off,
    /// There is no AOF, and CONFIG does not tell, as on a managed service. That promotes a replica.
    Managed,
    /// The user may not run INFO.
    Denied,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Replica {
    /// None is online.
    Absent,
    /// It is online, but silent, or still loads its data.
    Stalled,
    #[default]
    Untold,
    /// It is listed without the fields that would tell, or is a placeholder of a proxy.
    Unjudged,
    InSync,
}

impl Report {
    /// Only CONFIG can tell [`Persistence::Off`] from `Managed`.
    pub(super) fn of_info(info: &ServerInfo) -> Self {
        // Without `maxmemory`, nothing is evicted.
        let evicts = |policy: &&str| *policy != "noeviction" && info.get("maxmemory") != Some("0");
        let master_offset = info.get("master_repl_offset").and_then(|offset| offset.parse().ok());
        let listed = (0..).map_while(|number| info.get(&format!("slave{number}")));
        let judged = listed.map(|fields| judge_fields(fields, master_offset).unwrap_or(Replica::Unjudged));
        Self {
            other_role: info.get("role").filter(|role| *role != "master").map(str::to_owned),
            eviction: info.get("maxmemory_policy").filter(evicts).map(str::to_owned),
            persistence: match info.get("aof_enabled") {
                Some("0") => Persistence::Managed,
                _ => Persistence::AofOrUntold,
            },
            replica: judged.max().unwrap_or(match info.get("connected_slaves") {
                None => Replica::Untold,
                Some("0") => Replica::Absent,
                Some(_) => Replica::Unjudged,
            }),
        }
    }

    /// For a user who may not run INFO. ROLE has the host, port and offset of each online replica.
    pub(super) fn of_role(reply: &Value) -> Self {
        let parts = reply.as_sequence().unwrap_or_default();
        let replica = match parts {
            [_, Value::Int(master_offset), Value::Array(replicas)] => {
                let judge_parts = |replica: &Value| {
                    let number = |index| text(replica.as_sequence()?.get(index)?)?.parse().ok();
                    judge(number(1)?, number(2)?, u64::try_from(*master_offset).ok()?, 0)
                };
                let judged = replicas.iter().map(|it| judge_parts(it).unwrap_or(Replica::Unjudged));
                judged.max().unwrap_or(Replica::Absent)
            }
            _ => Replica::Untold,
        };
        Self {
            other_role: parts.first().and_then(text).filter(|role| role != "master"),
            eviction: None,
            persistence: Persistence::Denied,
            replica,
        }
    }
}

/// `fields` is like `ip=10.0.0.2,port=6379,state=online,offset=42,lag=0`.
fn judge_fields(fields: &str, master_offset: Option<u64>) -> Option<Replica> {
    let field = |name| fields.split(',').find_map(|field| field.strip_prefix(name));
    let number = |name| field(name)?.parse().ok();
    let judged = judge(number("port=")?, number("offset=")?, master_offset?, number("lag=")?)?;
    Some(match field("state=")? {
        "online" => judged,
        _ => Replica::Absent,
    })
}

fn judge(port: u64, offset: u64, master_offset: u64, lag: u64) -> Option<Replica> {
    let is_loading = offset == 0 && master_offset > 0;
    match port {
        0 => None,
        _ if is_loading || lag >= STALLED_LAG => Some(Replica::Stalled),
        _ => Some(Replica::InSync),
    }
}

/// Returns how long ago a majority of a cluster's masters have last been in touch with this one, or
/// `None` if they are not now. `nodes` is its reply to CLUSTER NODES at its time `now_ms`.
///
/// A node pings each other one at least twice in a node timeout. So one that owes no pong has heard
/// of this master too recently to vote against it, whatever that timeout is.
pub(super) fn silence_of_majority(nodes: &str, now_ms: u64) -> Option<Duration> {
    let lines: Vec<Vec<_>> = nodes.lines().map(|line| line.split(' ').collect()).collect();
    let mut own_id = None;
    let mut masters = 0;
    let mut silences = Vec::new();
    for line in &lines {
        // Only a master with slots votes.
        if let [id, _, flags, _, ping_sent, pong_received, _, link, _slots, ..] = line[..] {
            masters += 1;
            if flags.contains("myself") {
                own_id = Some(id);
                silences.push(0);
            } else if link == "connected" && ping_sent == "0" {
                silences.push(now_ms.saturating_sub(pong_received.parse().ok()?));
            }
        }
    }
    let replicas = Vec::from_iter(
        lines
            .iter()
            .filter(|line| line.get(3).is_some_and(|id| Some(*id) == own_id)),
    );
    if replicas.is_empty() {
        return Some(Duration::ZERO);
    }
    silences.sort_unstable();
    let silence = *silences.get(masters / 2)?;
    // Only a majority can declare a node failed, so this master has been in touch since.
    let have_failed = replicas
        .iter()
        .all(|line| line[2].split(',').any(|flag| flag == "fail"));
    Some(Duration::from_millis(if have_failed { 0 } else { silence }))
}

#[cfg(test)]
mod tests;
