//! A group of Redlock servers.

use std::thread;

use crate::server::Config;
use crate::{Proxy, RedisServer};

/// Independent Redis servers, optionally behind proxies.
#[derive(Debug)]
pub struct RedlockGroup {
    /// The servers.
    pub members: Vec<RedisServer>,
    proxies: Vec<Proxy>,
}

impl RedlockGroup {
    /// Starts `count` servers.
    pub fn start(count: usize) -> RedlockGroup {
        RedlockGroup::start_with(count, |_| {})
    }

    /// Starts `count` servers with additional directives.
    pub fn start_with(count: usize, configure: impl Fn(&mut Config) + Sync) -> RedlockGroup {
        RedlockGroup {
            members: start_all(count, |_, config| configure(config)),
            proxies: Vec::new(),
        }
    }

    /// Starts `count` servers behind proxies. The URLs lead to the proxies.
    pub fn behind_proxies(count: usize) -> RedlockGroup {
        let mut group = RedlockGroup::start(count);
        group.proxies = group.members.iter().map(|server| Proxy::to(server)).collect();
        group
    }

    /// `redlock://127.0.0.1:<port>,…`
    pub fn url(&self) -> String {
        let addresses: Vec<_> = self.urls().iter().map(|url| url.replacen("redis://", "", 1)).collect();
        format!("redlock://{}", addresses.join(","))
    }

    /// The `redis://` URL of each server.
    pub fn urls(&self) -> Vec<String> {
        if self.proxies.is_empty() {
            return self.members.iter().map(RedisServer::url).collect();
        }
        self.proxies.iter().map(Proxy::url).collect()
    }

    /// The proxies, if it was started behind proxies.
    pub fn proxies(&self) -> &[Proxy] {
        &self.proxies
    }

    /// The proxy in front of a server.
    pub fn proxy(&self, member: usize) -> &Proxy {
        &self.proxies[member]
    }

    /// The size of the smallest majority.
    pub fn majority(&self) -> usize {
        self.members.len() / 2 + 1
    }

    /// The indices of the servers that have this key. All servers must be running.
    pub fn with_key(&self, key: &str) -> Vec<usize> {
        let members = self.members.iter().enumerate();
        members
            .filter(|(_, member)| member.exists(key))
            .map(|(number, _)| number)
            .collect()
    }
}

/// Starts servers in parallel. `configure` gets each one's index.
pub(crate) fn start_all(count: usize, configure: impl Fn(usize, &mut Config) + Sync) -> Vec<RedisServer> {
    thread::scope(|scope| {
        let starting: Vec<_> = (0..count)
            .map(|number| {
                let configure = &configure;
                scope.spawn(move || RedisServer::start_with(|config| configure(number, config)))
            })
            .collect();
        starting
            .into_iter()
            .map(|server| server.join().expect("a server started"))
            .collect()
    })
}
