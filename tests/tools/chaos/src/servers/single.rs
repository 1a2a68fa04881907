//! One server, behind a proxy.

use std::time::Duration;

use anyhow::Result;
use fastrand::Rng;
use lock_tests::{Proxy, RedisServer};

use super::{Fault, Servers, inject_one, seconds};

pub(crate) struct Single {
    // Dropped first, so that nobody connects to a dead server.
    link: Proxy,
    server: RedisServer,
}

impl Single {
    pub(crate) fn start(rtt: Duration) -> Single {
        let server = RedisServer::start();
        Single {
            link: Proxy::with_rtt(server.port(), rtt),
            server,
        }
    }
}

impl Servers for Single {
    fn url(&self) -> String {
        self.link.url()
    }

    fn links(&self) -> &[Proxy] {
        std::slice::from_ref(&self.link)
    }

    fn lossy_faults(&self) -> &'static [Fault] {
        &[Fault::Kill, Fault::Restart, Fault::Flush]
    }

    fn inject(&mut self, fault: Fault, length: Duration, random: &mut Rng) -> Result<String> {
        inject_one(&mut self.server, Some(&self.link), fault, length, random)?;
        Ok(format!("{} ({})", fault.name(), seconds(length)))
    }

    fn all(&self) -> Vec<&RedisServer> {
        vec![&self.server]
    }
}
