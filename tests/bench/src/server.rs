//! A Redis server, and its statistics.

use std::collections::BTreeMap;

use std::time::Duration;

use anyhow::{Context, Result};

use lock_tests::{Proxy, RedisServer};

/// A Redis server, optionally behind a proxy that adds latency.
pub(crate) struct Server {
    /// The server itself. The driver's own commands bypass the proxy.
    pub(crate) redis: RedisServer,
    /// The simulated round-trip time, or `None` on loopback.
    pub(crate) rtt: Option<Duration>,
    /// Adds the round-trip time for the clients that are measured.
    proxy: Option<Proxy>,
}

/// A server's resource usage.
#[derive(Clone, Copy)]
pub(crate) struct Usage {
    /// CPU time in nanoseconds. Unlike `INFO commandstats`, it includes reading requests and
    /// writing replies.
    pub(crate) processor: f64,
    /// The number of socket reads. A pipeline counts once.
    pub(crate) reads: f64,
}

impl Server {
    pub(crate) fn start(rtt: Option<Duration>) -> Server {
        let redis = RedisServer::start();
        let proxy = rtt.map(|rtt| Proxy::with_rtt(redis.port(), rtt));
        Server { redis, rtt, proxy }
    }

    /// The URL for the clients that are measured.
    pub(crate) fn url(&self) -> String {
        self.proxy.as_ref().map_or_else(|| self.redis.url(), Proxy::url)
    }

    /// Deletes all keys, and resets the counters.
    pub(crate) fn clear(&self) {
        // Requests of the last client may still be in the proxy, and would leave keys behind.
        std::thread::sleep(self.rtt.unwrap_or_default());
        self.redis.cli(&["FLUSHALL"]);
        self.reset_counters();
    }

    pub(crate) fn reset_counters(&self) {
        self.redis.cli(&["CONFIG", "RESETSTAT"]);
    }

    /// Returns the server's name and version, such as `redis-7.0`.
    pub(crate) fn name(&self) -> Result<String> {
        let info = self.info("server");
        // Valkey also reports a `redis_version`.
        let (kind, version) = ["valkey", "redis"]
            .into_iter()
            .find_map(|kind| Some((kind, info.get(&format!("{kind}_version"))?)))
            .context("the server's version")?;
        let release: Vec<_> = version.split('.').take(2).collect();
        Ok(format!("{kind}-{}", release.join(".")))
    }

    pub(crate) fn usage(&self) -> Usage {
        let number = |info: &BTreeMap<String, String>, name: &str| -> f64 {
            info.get(name).and_then(|text| text.parse().ok()).unwrap_or(0.0)
        };
        let (cpu, stats) = (self.info("cpu"), self.info("stats"));
        Usage {
            processor: (number(&cpu, "used_cpu_user") + number(&cpu, "used_cpu_sys")) * 1e9,
            reads: number(&stats, "total_reads_processed"),
        }
    }

    /// Returns how often a command ran, including calls from scripts.
    pub(crate) fn calls(&self, command: &str) -> u64 {
        let info = self.info("commandstats");
        let stats = info.get(&format!("cmdstat_{command}"));
        let calls = stats.and_then(|stats| stats.strip_prefix("calls=")?.split(',').next()?.parse().ok());
        calls.unwrap_or(0)
    }

    fn info(&self, section: &str) -> BTreeMap<String, String> {
        let text = self.redis.cli(&["INFO", section]);
        let pairs = text.lines().filter_map(|line| line.trim().split_once(':'));
        pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
    }
}

impl Usage {
    pub(crate) fn since(self, before: Usage) -> Usage {
        Usage {
            processor: self.processor - before.processor,
            reads: self.reads - before.reads,
        }
    }
}
