//! A Redis server, optionally behind a proxy that adds latency.

use std::time::Duration;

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

    pub(crate) fn url(&self) -> String {
        self.proxy.as_ref().map_or_else(|| self.redis.url(), Proxy::url)
    }
}
