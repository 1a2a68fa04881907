//! Five Redlock servers, each behind a proxy.

use std::thread;
use std::time::Duration;

use anyhow::Result;
use fastrand::Rng;
use lock_tests::{Proxy, RedisServer, RedlockGroup};

use super::{Fault, Servers, begin, end, seconds};

const MEMBERS: usize = 5;

pub(crate) struct Redlock {
    // Dropped first, so that nobody connects to a dead server.
    links: Vec<Proxy>,
    group: RedlockGroup,
}

impl Redlock {
    pub(crate) fn start(rtt: Duration) -> Redlock {
        let group = RedlockGroup::start(MEMBERS);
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

    fn forgetful(&self) -> &'static [Fault] {
        // A restart is safe, because a server without its data does not vote until the longest ttl
        // has passed.
        &[Fault::Flush]
    }

    fn strike(&mut self, fault: Fault, length: Duration, random: &mut Rng) -> Result<String> {
        let minority = MEMBERS - self.group.majority();
        let count = match random.u8(..10) {
            // Flushing a majority loses all locks, which the topology `single` already covers.
            0 | 1 if fault != Fault::Flush => self.group.majority(),
            0..=4 => minority,
            _ => 1,
        };
        let mut members: Vec<usize> = (0..MEMBERS).collect();
        random.shuffle(&mut members);
        members.truncate(count);
        for member in &members {
            begin(
                &mut self.group.members[*member],
                Some(&self.links[*member]),
                fault,
                random,
            )?;
        }
        if !matches!(fault, Fault::Restart | Fault::Flush) {
            thread::sleep(length);
        }
        for member in &members {
            end(&mut self.group.members[*member], Some(&self.links[*member]), fault)?;
        }
        Ok(format!("{} of {members:?} ({})", fault.name(), seconds(length)))
    }

    fn all(&self) -> Vec<&RedisServer> {
        self.group.members.iter().collect()
    }
}
