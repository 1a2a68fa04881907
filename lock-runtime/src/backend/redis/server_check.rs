//! Checks, on the first connection, that a server can store locks safely.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures_util::future::OptionFuture;
use redis::{Cmd, Pipeline, Value, cmd};
use tokio::sync::watch;
use tokio::time::timeout;

use super::client::connection::{CommandError, parse_error};
use super::client::endpoint::{Endpoint, ServerLocator};
use super::client::error::{is_forbidden, no_reply, redis_error};
use super::client::hash_slot::SLOTS;
use super::client::multiplexer::Multiplexer;
use super::client::sentinel::SentinelLocator;
use super::client::server_info::ServerInfo;
use super::client::topology::Topology;
use super::client::url::is_wrong_url;
use super::durability::Durability;
use super::key_names::KeyNames;
use super::reply::{text, unexpected};
use super::scripts::{DELETE_PROBES, RENEW};
use crate::backend::net::settings::BackendSettings;
use crate::backend::{Applied, Away, BackendError, BackendFuture, BackendResult, BoxFuture, Cause};
use crate::background::join_all::join_all;
use crate::background::random::random_id;
use crate::background::runtime::Deadline;
use crate::duration::millis;

/// The timeout for INFO and TIME. If a reply takes longer, the checks that need it are skipped.
const OPTIONAL_REPLY_TIMEOUT: Duration = Duration::from_millis(2_500);
/// A warning is logged if the server's clock differs from ours by more than this. Leases do not
/// depend on the server's clock. Fencing tokens are derived from it, so a wrong clock can make them
/// decrease after a failover.
const MAX_CLOCK_DIFFERENCE: Duration = Duration::from_secs(1);
/// The oldest Redis version in which a script may write after calling TIME.
const OLDEST_VERSION: u32 = 5;
/// How many random test keys are written to detect a proxy that spreads keys over several servers.
/// With two servers, the chance that all test keys land on the same one, hiding the proxy, is about
/// 1 in 30,000.
const PROBES: usize = 16;
/// The ttl of the test keys, in case the connection breaks before they are deleted.
const PROBE_TTL_MS: u32 = 5_000;

/// Connects to every master. Opening a connection runs the server check.
pub(super) async fn check(topology: &Topology, durability: &Durability, deadline: &Deadline) -> BackendResult<()> {
    let nodes = topology.masters(deadline).await?;
    let results = join_all(nodes.iter().map(|node| node.connections.open(deadline))).await;
    let has_usable_node = results.iter().any(Result::is_ok);
    for result in results {
        match result {
            Ok(_) => {}
            Err(failure) if has_usable_node && !is_fatal(&failure) => tracing::warn!(
                error = failure.reason,
                "a Redis Cluster node is unavailable; its locks cannot be acquired until it recovers or fails over"
            ),
            Err(failure) => return Err(failure),
        }
    }
    durability.record_masters_checked();
    Ok(())
}

/// Returns true if `connect` must fail, even if enough other servers are usable.
pub(super) fn is_fatal(failure: &BackendError) -> bool {
    failure.cause == Some(Cause::Durability) || is_wrong_url(failure)
}

/// Wraps a [`ServerLocator`], and checks the server on the first connection.
pub(super) struct HealthChecked {
    locator: Arc<dyn ServerLocator>,
    namespace: String,
    /// True for the CLI. The check then ignores permission errors, because the CLI acquires no
    /// locks, and its Redis user may have access only to another namespace.
    is_operator: bool,
    /// The check sets this flag if the address is a proxy that rejects scripts with keys in several
    /// hash slots. `None` for a cluster node, which needs no such detection.
    is_sharded: Option<Arc<AtomicBool>>,
    durability: Arc<Durability>,
    /// Makes the check run once, even for concurrent connections.
    has_passed: AtomicBool,
}

impl HealthChecked {
    pub(super) fn new(
        locator: Arc<dyn ServerLocator>,
        settings: &BackendSettings,
        is_sharded: Option<&Arc<AtomicBool>>,
        durability: &Arc<Durability>,
    ) -> Arc<Self> {
        Arc::new(Self {
            locator,
            namespace: settings.namespace.clone(),
            is_operator: settings.is_operator,
            is_sharded: is_sharded.cloned(),
            durability: Arc::clone(durability),
            has_passed: AtomicBool::new(false),
        })
    }

    /// Checks that the server can store locks safely. Sends all requests concurrently.
    async fn check(&self, endpoint: &Endpoint, connection: &Multiplexer) -> BackendResult<()> {
        let names = KeyNames::new(&self.namespace);
        let server = endpoint.address();
        // Builds key names in the first and the last hash slot, for the test requests below. They
        // detect a cluster behind a `redis://` URL: a cluster node redirects at least one of the
        // two keys, unless it serves both slots.
        let slots = [0, SLOTS - 1].map(|slot| names.in_slot(slot));
        // `touch` tests the server by running the renewal script on `keys`. It does not use PING,
        // because a restricted Redis user may not be allowed to. It passes "" as each lock's value,
        // which matches no holder, so the script renews nothing.
        let touch = |keys: &[String]| RENEW.keys(keys.len()).arg(keys).args(keys.iter().map(|_| "")).arg(1);
        let is_single = self.is_sharded.is_some();
        let probes = (is_single && !self.is_operator).then(|| check_scripts_reach_all_keys(&server, names, connection));
        let (first, last, both, probed, info, clock) = tokio::join!(
            biased;
            send(connection, touch(&slots[..1]).with_source()),
            // Use EVALSHA once, so that `connect` reports it if the user lacks that permission.
            send(connection, touch(&slots[1..]).into_command()),
            OptionFuture::from(is_single.then(|| send(connection, touch(&slots).with_source()))),
            OptionFuture::from(probes),
            server_info(connection),
            clock_difference(connection),
        );
        for reply in [first, last] {
            match reply {
                Ok(_) | Err(CommandError::NoScript) => {}
                // A cluster node may reply that the slot is on another node or unassigned. That is
                // fine: the reply shows that the node is reachable.
                Err(CommandError::Moved(_) | CommandError::Ask(_) | CommandError::Unavailable(_)) if !is_single => {}
                Err(error) => return Err(error.into()),
            }
        }
        if let Some(reply) = both
            && let Some(is_sharded) = &self.is_sharded
        {
            match reply {
                Ok(_) => probed.unwrap_or(Ok(()))?,
                Err(CommandError::SeveralSlots(_)) => is_sharded.store(true, Ordering::Relaxed),
                Err(error) => return Err(error.into()),
            }
        }
        match info {
            Ok(info) => {
                check_server_info(&server, &info)?;
                self.durability.check_server(endpoint, &info)?;
            }
            Err(failure) => tracing::info!(
                server,
                reason = failure.reason,
                "could not check the server's version, role, replicas, persistence and `maxmemory-policy`, because \
                 the INFO command failed"
            ),
        }
        match clock {
            Ok(difference) if difference > MAX_CLOCK_DIFFERENCE => tracing::warn!(
                server,
                difference_ms = millis(difference),
                "the Redis server's clock differs from this machine's clock; synchronize both with NTP"
            ),
            Ok(_) => {}
            // TIME is the last command, so a proxy may have closed the connection for any other.
            Err(failure) if is_closed(&failure) => return Err(failure),
            Err(BackendError { reason, .. }) => {
                tracing::info!(server, reason, "the server's clock could not be checked")
            }
        }
        Ok(())
    }
}

impl ServerLocator for HealthChecked {
    fn endpoint(&self) -> BackendFuture<'_, Endpoint> {
        self.locator.endpoint()
    }

    fn check_server<'a>(&'a self, endpoint: &'a Endpoint, connection: &'a Multiplexer) -> BackendFuture<'a, ()> {
        Box::pin(async move {
            self.locator.check_server(endpoint, connection).await?;
            if self.has_passed.load(Ordering::Relaxed) {
                return Ok(());
            }
            // A login does not wait for the check of another, whose connection may hang.
            match self.check(endpoint, connection).await {
                Ok(()) => self.has_passed.store(true, Ordering::Relaxed),
                Err(failure) if self.is_operator && is_forbidden(&failure) => {}
                Err(failure) => return Err(failure),
            }
            Ok(())
        })
    }

    fn superseded(&self) -> BoxFuture<'_, ()> {
        self.locator.superseded()
    }

    fn failover_epoch(&self) -> Option<watch::Receiver<u64>> {
        self.locator.failover_epoch()
    }

    fn sentinels(&self) -> Option<SentinelLocator> {
        self.locator.sentinels()
    }
}

/// Fails if the server is a sharding proxy that runs a multi-key script on the server of the first
/// key, instead of rejecting it with CROSSSLOT. The script would then treat the keys on other
/// servers as missing. Envoy 1.40 with a ring hash behaves this way.
async fn check_scripts_reach_all_keys(
    server: &str,
    names: KeyNames<'_>,
    connection: &Multiplexer,
) -> BackendResult<()> {
    let id = random_id();
    let probes: Vec<String> = (0..PROBES).map(|number| names.probe(id, number)).collect();
    let mut commands = Pipeline::new();
    for probe in &probes {
        commands.cmd("SET").arg((probe, "", "PX", PROBE_TTL_MS));
    }
    commands.add_command(DELETE_PROBES.keys(PROBES).args(probes.iter()).with_source());
    for probe in &probes {
        commands.cmd("DEL").arg(probe);
    }
    let replies = connection.pipeline(&commands).await;
    let replies = replies.map_err(parse_error)?;
    // The script should have deleted all test keys. So if a later DEL returns 1, the script did not
    // reach that key's server. Ignore the script's own count of deleted keys, because an eviction
    // or a rejected SET would also make it too low.
    match replies.get(PROBES..) {
        Some([Value::Int(_), deleted @ ..]) if deleted.contains(&Value::Int(1)) => {
            Err(BackendError::permanent(format!(
                "the proxy at {server} spreads keys over several servers, so two callers could hold the same lock; \
                 connect directly to Redis, route the whole namespace to one server, or use `redis+cluster://`"
            )))
        }
        _ => Ok(()),
    }
}

/// Returns true if the connection was closed, as opposed to an error reply or a timeout.
fn is_closed(failure: &BackendError) -> bool {
    redis_error(failure).is_some_and(|error| error.code().is_none())
}

async fn send(connection: &Multiplexer, command: Cmd) -> Result<Value, CommandError> {
    match connection.command(&command).await {
        Ok(Value::ServerError(error)) => Err(parse_error(error.into())),
        Ok(reply) => Ok(reply),
        Err(error) => Err(parse_error(error)),
    }
}

async fn send_with_timeout(connection: &Multiplexer, command: Cmd) -> BackendResult<Value> {
    match timeout(OPTIONAL_REPLY_TIMEOUT, send(connection, command)).await {
        Ok(result) => Ok(result?),
        Err(_) => Err(no_reply("waiting for a reply from", Applied::No)),
    }
}

async fn server_info(connection: &Multiplexer) -> BackendResult<ServerInfo> {
    let reply = send_with_timeout(connection, cmd("INFO")).await?;
    text(&reply).map(ServerInfo).ok_or_else(|| unexpected(&reply))
}

fn check_server_info(server: &str, info: &ServerInfo) -> BackendResult<()> {
    let version = info.get("redis_version").unwrap_or_default();
    let major = version.split('.').next().and_then(|major| major.parse::<u32>().ok());
    match major {
        Some(major) if major < OLDEST_VERSION => {
            return Err(BackendError::permanent(format!(
                "the Redis server at {server} has version {version}, which is too old; use {OLDEST_VERSION}.0 or later"
            )));
        }
        Some(_) => {}
        None => tracing::warn!(
            server,
            version,
            "the server does not report its Redis version; make sure that it is compatible with Redis 5.0 or later"
        ),
    }
    // Reject a replica, unless it is a cluster node, which redirects requests to its master. Valkey
    // calls the `redis_mode` field `server_mode`.
    if info.get("role") == Some("slave") && info.get("redis_mode").or(info.get("server_mode")) != Some("cluster") {
        // The error is transient, because the replica may become the master.
        return Err(BackendError::transient(
            Away::Refusing,
            format!(
                "the Redis server at {server} is a replica; connect to the master, or use a Sentinel URL such as \
             `redis+sentinel://host:port,host:port/service`"
            ),
        ));
    }
    Ok(())
}

/// A lower bound on the difference between the server's clock and ours.
async fn clock_difference(connection: &Multiplexer) -> BackendResult<Duration> {
    let before = SystemTime::now();
    let reply = send_with_timeout(connection, cmd("TIME")).await?;
    let after = SystemTime::now();
    let server_time = parse_time(&reply).ok_or_else(|| unexpected(&reply))?;
    // The server read its clock at some point between `before` and `after`, so only a server time
    // outside that interval proves a difference.
    let behind = before.duration_since(server_time).unwrap_or_default();
    let ahead = server_time.duration_since(after).unwrap_or_default();
    Ok(behind.max(ahead))
}

fn parse_time(reply: &Value) -> Option<SystemTime> {
    let Value::Array(parts) = reply else { return None };
    let mut numbers = parts.iter().map(|part| text(part)?.parse::<u64>().ok());
    let seconds = numbers.next()??;
    let micros = numbers.next()??;
    // Envoy counts `micros` from 1970 instead of from the last full second, hence the modulo.
    UNIX_EPOCH
        .checked_add(Duration::from_secs(seconds))?
        .checked_add(Duration::from_micros(micros % 1_000_000))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(seconds: &str, micros: &str) -> Option<SystemTime> {
        let number = |text: &str| Value::BulkString(text.into());
        parse_time(&Value::Array(vec![number(seconds), number(micros)]))
    }

    #[test]
    fn server_time_is_parsed() {
        let expected = UNIX_EPOCH + Duration::new(1_700_000_000, 5_000);
        assert_eq!(parse("1700000000", "5"), Some(expected));
    }

    #[test]
    fn invalid_time_is_rejected() {
        assert_eq!(parse("18446744073709551615", "0"), None);
        assert_eq!(parse("soon", "0"), None);
        assert_eq!(parse_time(&Value::Nil), None);
        assert_eq!(parse_time(&Value::Array(Vec::new())), None);
    }
}
