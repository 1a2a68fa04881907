//! A Redis server, optionally behind a proxy that adds latency.

use std::time::Duration;

use anyhow::Result;
use lock_tests::{Proxy, RedisServer};

pub(crate) struct Server {
    redis: RedisServer,
    proxy: Option<Proxy>,
}

impl Server {
    pub(crate) fn start(rtt: Option<Duration>) -> Server {
        let redis = RedisServer::start();
        let proxy = rtt.map(|rtt| Proxy::with_rtt(redis.port(), rtt));
        Server { redis, proxy }
    }

    /// Returns the CPU time that the server has used so far.
    pub(crate) fn cpu_seconds(&self) -> Result<f64> {
        cpu_seconds(&self.redis)
    }

    /// Returns the number of commands that the proxy has forwarded, if there is one.
    pub(crate) fn commands(&self) -> Option<usize> {
        self.proxy.as_ref().map(Proxy::commands)
    }

    pub(crate) fn url(&self) -> String {
        self.proxy.as_ref().map_or_else(|| self.redis.url(), Proxy::url)
    }
}

pub(crate) fn cpu_seconds(redis: &RedisServer) -> Result<f64> {
    let info = redis.cli(&["INFO", "cpu"]);
    let fields = info.lines().filter_map(|line| line.trim().split_once(':'));
    let times = fields.filter(|(name, _)| ["used_cpu_sys", "used_cpu_user"].contains(name));
    times.map(|(_, seconds)| Ok(seconds.parse::<f64>()?)).sum()
}
