//! Servers of any topology, with a given round-trip time between them and their clients.

use std::slice;
use std::time::Duration;

use lock_test_postgres::TestDatabase;

use crate::{ClusterGroup, Proxy, RedisServer, RedlockGroup, SentinelGroup};

/// The servers that keep the locks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Topology {
    /// One Redis server.
    Redis,
    /// A master, a replica and a sentinel.
    Sentinel,
    /// Three masters.
    Cluster,
    /// Three Redlock servers.
    Redlock,
    /// A PostgreSQL database.
    Postgres,
    /// A PostgreSQL database behind PgBouncer in transaction mode.
    PgBouncer,
}

impl Topology {
    /// Every topology.
    pub const ALL: [Self; 6] = [
        Self::Redis,
        Self::Sentinel,
        Self::Cluster,
        Self::Redlock,
        Self::Postgres,
        Self::PgBouncer,
    ];

    /// Its name in lower case.
    pub fn name(self) -> &'static str {
        match self {
            Self::Redis => "redis",
            Self::Sentinel => "sentinel",
            Self::Cluster => "cluster",
            Self::Redlock => "redlock",
            Self::Postgres => "postgres",
            Self::PgBouncer => "pgbouncer",
        }
    }
}

/// Servers that clients reach only through proxies. The test itself inspects and breaks them
/// without a delay.
#[derive(Debug)]
pub enum Remote {
    /// [`Topology::Redis`]
    Redis(Proxy, RedisServer),
    /// [`Topology::Sentinel`]
    Sentinel(SentinelGroup),
    /// [`Topology::Cluster`]
    Cluster(ClusterGroup),
    /// [`Topology::Redlock`]
    Redlock(RedlockGroup),
    /// [`Topology::Postgres`] or [`Topology::PgBouncer`]
    Postgres(Proxy, TestDatabase),
}

impl Remote {
    /// Starts the servers, with this round-trip time; see [`Proxy::set_rtt`].
    pub fn start(topology: Topology, rtt: Duration) -> Self {
        let postgres = |database: TestDatabase| Self::Postgres(Proxy::to_port(database.port()), database);
        let remote = match topology {
            Topology::Redis => {
                let server = RedisServer::start();
                Self::Redis(Proxy::to(&server), server)
            }
            Topology::Sentinel => Self::Sentinel(SentinelGroup::start().behind_proxies()),
            Topology::Cluster => Self::Cluster(ClusterGroup::behind_proxies()),
            Topology::Redlock => Self::Redlock(RedlockGroup::behind_proxies(3)),
            Topology::Postgres => postgres(TestDatabase::new()),
            Topology::PgBouncer => postgres(TestDatabase::pooled()),
        };
        remote.proxies().iter().for_each(|proxy| proxy.set_rtt(rtt));
        remote
    }

    /// The URL for a `LockManager`.
    pub fn url(&self) -> String {
        match self {
            Self::Redis(proxy, _) => proxy.url(),
            Self::Sentinel(group) => group.url(),
            Self::Cluster(group) => group.url(),
            Self::Redlock(group) => group.url(),
            Self::Postgres(proxy, database) => database.url_at(proxy.port()),
        }
    }

    /// One proxy for each server: to count requests, or to inject a fault.
    pub fn proxies(&self) -> &[Proxy] {
        match self {
            Self::Redis(proxy, _) | Self::Postgres(proxy, _) => slice::from_ref(proxy),
            Self::Sentinel(group) => group.proxies(),
            Self::Cluster(group) => group.proxies(),
            Self::Redlock(group) => group.proxies(),
        }
    }
}
