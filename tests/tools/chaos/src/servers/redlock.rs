//! Five Redlock servers, each behind a proxy.

use std::thread;
use std::time::Duration;

use anyhow::Result;
use fastrand::Rng;
use lock_tests::{Proxy, RedisServer, RedlockGroup};

use super::{Fault, Servers, begin, end, seconds};

const SERVERS: usize = 5;

pub(crate) struct Redlock {
    // Dropped first, so that nobody connects to a dead server.
    links: Vec<Proxy>,
    group: RedlockGroup,
}

impl Redlock {
    pub(crate) fn start(rtt: Duration) -> Redlock {
        let group = RedlockGroup::start(SERVERS);
        let links = group
            .members
            .iter()
            .map(|server| Proxy::with_rtt(server.port(), rtt))
            .collect();
        Redlock { links, group }
    }
}

impl Servers for Redlock {
    fn url(&self) -> String {
        let addresses: Vec<_> = self
            .links
            .iter()
            .map(|link| format!("127.0.0.1:{}", link.port()))
            .collect();
        format!("redlock://{}", addresses.join(","))
    }

    fn links(&self) -> &[Proxy] {
        &self.links
    }

    fn lossy_faults(&self) -> &'static [Fault] {
        // A restart is safe, because a server without its data does not vote until the longest ttl
        // has passed.
        &[Fault::Flush]
    }

    fn inject(&mut self, fault: Fault, length: Duration, random: &mut Rng) -> Result<String> {
        let minority = SERVERS - self.group.majority();
        let count = match random.u8(..10) {
            // Flushing a majority loses all locks, which the topology `single` already covers.
            0 | 1 if fault != Fault::Flush => self.group.majority(),
            0..=4 => minority,
            _ => 1,
        };
        let mut members: Vec<usize> = (0..SERVERS).collect();
        random.shuffle(&mut members);
        members.truncate(count);
        for index in &members {
            begin(
                &mut self.group.members[*index],
                Some(&self.links[*index]),
                fault,
                random,
            )?;
        }
        if !matches!(fault, Fault::Restart | Fault::Flush) {
            thread::sleep(length);
        }
        for index in &members {
            end(&mut self.group.members[*index], Some(&self.links[*index]), fault)?;
        }
        Ok(format!("{} of {members:?} ({})", fault.name(), seconds(length)))
    }

    fn all(&self) -> Vec<&RedisServer> {
        self.group.members.iter().collect()
    }
}
