//! [`Report`]: what a server says about itself, in its replies to INFO and ROLE.

use redis::Value;

use crate::backend::redis::client::reply::text;
use crate::backend::redis::client::server_info::ServerInfo;

/// A replica acknowledges once a second, so one that has been silent for this many has stalled.
const STALLED_LAG: i64 = 10;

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
    // Redis subtracts two clocks, so the lag is sometimes -1.
    let lag = field("lag=")?.parse().ok()?;
    let judged = judge(number("port=")?, number("offset=")?, master_offset?, lag)?;
    Some(match field("state=")? {
        "online" => judged,
        _ => Replica::Absent,
    })
}

fn judge(port: u64, offset: u64, master_offset: u64, lag: i64) -> Option<Replica> {
    let is_loading = offset == 0 && master_offset > 0;
    match port {
        0 => None,
        _ if is_loading || lag >= STALLED_LAG => Some(Replica::Stalled),
        _ => Some(Replica::InSync),
    }
}

#[cfg(test)]
mod tests;
