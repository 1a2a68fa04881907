//! The servers of each topology, and their faults.

mod cluster;
pub(crate) mod links;
mod redlock;
mod sentinel;
mod single;

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use clap::ValueEnum;
use fastrand::Rng;
use lock_tests::{Proxy, RedisServer};

pub(crate) use cluster::Cluster;
pub(crate) use redlock::Redlock;
pub(crate) use sentinel::Sentinel;
pub(crate) use single::Single;

/// The timeout for servers to recover from a fault.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// How long lagging replicas run between two stops.
const CATCH_UP: Duration = Duration::from_millis(20);

/// Where the locks are kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Topology {
    Single,
    Sentinel,
    Cluster,
    Redlock,
}

impl Topology {
    /// Starts the servers, with a round-trip time of `rtt` to the clients.
    pub(crate) fn start(self, rtt: Duration) -> Result<Box<dyn Servers>> {
        Ok(match self {
            Topology::Single => Box::new(Single::start(rtt)),
            Topology::Sentinel => Box::new(Sentinel::start(rtt)),
            Topology::Cluster => Box::new(Cluster::start(rtt)?),
            Topology::Redlock => Box::new(Redlock::start(rtt)),
        })
    }
}

/// A fault of a server, or of the link to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Fault {
    /// The server is killed, and later restarted without its data.
    Kill,
    /// The server is killed, and immediately restarted without its data.
    Restart,
    /// SIGSTOP, and SIGCONT some time later.
    Pause,
    Flush,
    /// No memory is left for some time.
    Fill,
    /// Connections are closed, and new ones refused for some time.
    Cut,
    /// All traffic is held back for some time, and then delivered.
    Freeze,
    /// Requests on the open connections arrive late.
    HoldBack,
    /// Requests arrive, replies do not.
    LoseReplies,
    /// Replies are late.
    Delay,
    /// The master is killed, a replica takes over, the old master becomes its replica.
    FailOver,
    /// A manual failover.
    HandOff,
    /// A slot moves to another master, key by key.
    Migrate,
    /// The replicas of a master stall, or stay behind it.
    Lag,
    /// The master and the clients are cut off from all other servers, which replace the master.
    Partition,
}

impl Fault {
    pub(crate) fn name(self) -> String {
        name_of(&self)
    }
}

/// The name of a value on the command line.
pub(crate) fn name_of(value: &impl ValueEnum) -> String {
    value
        .to_possible_value()
        .map(|value| value.get_name().to_owned())
        .unwrap_or_default()
}

/// The servers of one topology. Dropping them kills them.
pub(crate) trait Servers: Send {
    /// The URL for the clients.
    fn url(&self) -> String;

    /// The proxies through which the clients connect.
    fn links(&self) -> &[Proxy];

    /// The possible faults. One that is listed twice occurs twice as often.
    fn faults(&self) -> &'static [Fault] {
        &[
            Fault::Kill,
            Fault::Restart,
            Fault::Pause,
            Fault::Flush,
            Fault::Fill,
            Fault::Cut,
            Fault::Freeze,
            Fault::HoldBack,
            Fault::LoseReplies,
            Fault::Delay,
        ]
    }

    /// The faults that can make the servers lose held locks. Holds may overlap only after these.
    fn lossy_faults(&self) -> &'static [Fault];

    /// The faults that may lose confirmed jobs. With `None`, the run enqueues no jobs.
    fn job_losing_faults(&self) -> Option<&'static [Fault]> {
        None
    }

    /// Injects `fault` for about `length`. Returns its description when it is over.
    fn inject(&mut self, fault: Fault, length: Duration, random: &mut Rng) -> Result<String>;

    /// Waits until all servers have recovered.
    fn until_healthy(&mut self) -> Result<()> {
        Ok(())
    }

    /// The servers that may have keys.
    fn all(&self) -> Vec<&RedisServer>;
}

/// The locks on the servers, each with its ttl if it has one.
pub(crate) fn locks(servers: &dyn Servers) -> Result<Vec<(String, Option<Duration>)>> {
    let mut locks = Vec::new();
    for server in servers.all() {
        let query = |command: &[&str]| server.try_cli(command).map_err(anyhow::Error::msg);
        for key in query(&["KEYS", "*"])?.lines() {
            if key.is_empty() || key.contains("distributed-lock:") {
                continue;
            }
            let left: i64 = query(&["PTTL", key])?.parse().context("PTTL is a number")?;
            match left {
                // The key has expired since `KEYS`.
                -2 => {}
                left => locks.push((key.to_owned(), u64::try_from(left).ok().map(Duration::from_millis))),
            }
        }
    }
    Ok(locks)
}

/// Injects a fault into one server or its link for `length`.
fn inject_one(
    server: &mut RedisServer,
    link: Option<&Proxy>,
    fault: Fault,
    length: Duration,
    random: &mut Rng,
) -> Result<()> {
    begin(server, link, fault, random)?;
    if !matches!(fault, Fault::Restart | Fault::Flush) {
        thread::sleep(length);
    }
    end(server, link, fault)
}

fn begin(server: &mut RedisServer, link: Option<&Proxy>, fault: Fault, random: &mut Rng) -> Result<()> {
    match fault {
        Fault::Kill => server.kill(),
        Fault::Restart => server.restart(),
        Fault::Pause => server.pause(),
        Fault::Flush => run_command(server, &["FLUSHALL"])?,
        // Even an empty server exceeds this limit.
        Fault::Fill => run_command(server, &["CONFIG", "SET", "maxmemory", "1"])?,
        _ if link.is_some_and(|link| links::begin(link, fault, random)) => {}
        other => bail!("`{}` is not a fault of one server", other.name()),
    }
    Ok(())
}

fn end(server: &mut RedisServer, link: Option<&Proxy>, fault: Fault) -> Result<()> {
    match (fault, link) {
        (Fault::Kill, _) => server.restart(),
        (Fault::Pause, _) => server.resume(),
        (Fault::Fill, _) => run_command(server, &["CONFIG", "SET", "maxmemory", "0"])?,
        (_, Some(link)) => links::end(link, fault),
        (_, None) => {}
    }
    Ok(())
}

/// Makes half of the lengths seven times as long, so that some faults last until a manager gives up
/// a replica. That takes up to 15 s, or 25 s on a Cluster.
fn stretch(length: Duration, random: &mut Rng) -> Duration {
    if random.bool() { length * 7 } else { length }
}

/// Stops the replicas for `length`, either without a break, or so that they confirm writes late.
fn lag(replicas: &[&RedisServer], length: Duration, random: &mut Rng) {
    let stop = if random.bool() {
        length
    } else {
        Duration::from_millis(random.u64(200..2500))
    };
    let over = Instant::now() + length;
    while let Some(left) = over.checked_duration_since(Instant::now()) {
        replicas.iter().for_each(|replica| replica.pause());
        thread::sleep(stop.min(left));
        replicas.iter().for_each(|replica| replica.resume());
        thread::sleep(CATCH_UP);
    }
}

/// Runs a command that must succeed.
fn run_command(server: &RedisServer, command: &[&str]) -> Result<()> {
    let reply = server.try_cli(command).map_err(anyhow::Error::msg);
    reply.map(drop).with_context(|| command.join(" "))
}

/// The server's role, if it replies.
fn role(server: &RedisServer) -> Option<String> {
    let reply = server.try_cli(&["ROLE"]).ok()?;
    reply.lines().next().map(str::to_owned)
}

/// Whether the server is a replica that is connected to its master.
fn follows(server: &RedisServer) -> bool {
    let info = server.try_cli(&["INFO", "replication"]).unwrap_or_default();
    info.contains("role:slave") && info.contains("master_link_status:up")
}

/// Waits until `condition` is true.
fn until(what: &str, mut condition: impl FnMut() -> bool) -> Result<()> {
    let start = Instant::now();
    while !condition() {
        if start.elapsed() > RECOVERY_TIMEOUT {
            bail!("not within {RECOVERY_TIMEOUT:?}: {what}");
        }
        thread::sleep(Duration::from_millis(20));
    }
    Ok(())
}

fn seconds(length: Duration) -> String {
    format!("{:.1} s", length.as_secs_f64())
}
