//! A master with two replicas, and three sentinels.
//!
//! The proxies only add latency. Cuts and delays are injected with commands to the server.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use fastrand::Rng;
use lock_tests::sentinel_group::{SERVICE, SentinelGroup, SentinelSetup};
use lock_tests::{Proxy, RedisServer};

use super::{Fault, Servers, follows, inject_one, role, run_command, seconds, until};

/// Three servers and their sentinels.
pub(crate) struct Sentinel {
    group: SentinelGroup,
}

impl Sentinel {
    pub(crate) fn start(rtt: Duration) -> Sentinel {
        let mut group = SentinelGroup::start_with(SentinelSetup {
            replicas: Some(2),
            sentinels: Some(3),
            ..SentinelSetup::default()
        });
        if !rtt.is_zero() {
            group = group.behind_proxies();
            group.proxies().iter().for_each(|proxy| proxy.set_rtt(rtt));
        }
        Sentinel { group }
    }

    /// The master that all sentinels agree on, if it has that role.
    fn agreed_master(&self) -> Option<usize> {
        let ports = self.group.sentinels.iter().map(|sentinel| {
            let named = sentinel
                .try_cli(&["SENTINEL", "GET-MASTER-ADDR-BY-NAME", SERVICE])
                .ok()?;
            named.lines().nth(1)?.parse::<u16>().ok()
        });
        let ports: Option<Vec<u16>> = ports.collect();
        let ports = ports?;
        let first = *ports.first()?;
        let master = self.group.servers.iter().position(|server| server.port() == first)?;
        let agreed = ports.iter().all(|port| *port == first);
        (agreed && role(&self.group.servers[master])? == "master").then_some(master)
    }

    /// Whether there is one master, and all other servers replicate it.
    fn is_healthy(&self) -> bool {
        self.agreed_master().is_some_and(|master| {
            let mut others = (0..self.group.servers.len()).filter(|number| *number != master);
            others.all(|number| follows(&self.group.servers[number]))
        })
    }

    fn hand_off(&self) -> Result<()> {
        let old = self.group.master();
        let mut requested = false;
        until("another master", || {
            // The sentinel refuses this while a failover is in progress or no replica is ready, so retry.
            requested = requested
                || self.group.sentinels[0]
                    .try_cli(&["SENTINEL", "FAILOVER", SERVICE])
                    .is_ok();
            requested && self.agreed_master().is_some_and(|master| master != old)
        })
    }
}

impl Servers for Sentinel {
    fn url(&self) -> String {
        self.group.url()
    }

    fn faults(&self) -> &'static [Fault] {
        &[
            Fault::FailOver,
            Fault::FailOver,
            Fault::HandOff,
            Fault::Restart,
            Fault::Pause,
            Fault::Pause,
            Fault::Flush,
            Fault::Fill,
            Fault::Cut,
            Fault::Delay,
        ]
    }

    fn links(&self) -> &[Proxy] {
        self.group.proxies()
    }

    fn lossy_faults(&self) -> &'static [Fault] {
        // The sentinels may replace a paused master, and on a busy machine also a delayed one.
        &[
            Fault::FailOver,
            Fault::HandOff,
            Fault::Restart,
            Fault::Pause,
            Fault::Delay,
            Fault::Flush,
        ]
    }

    fn inject(&mut self, fault: Fault, length: Duration, random: &mut Rng) -> Result<String> {
        let number = self.group.master();
        let mut what = format!("{} of server {number} ({})", fault.name(), seconds(length));
        match fault {
            Fault::FailOver => {
                let new = self.group.fail_over();
                thread::sleep(length);
                self.group.restart_as_replica(number);
                what = format!("{}, to {new}", what);
            }
            Fault::HandOff => self.hand_off()?,
            Fault::Restart => self.group.servers[number].restart_with(|config| {
                // The server may have been started as a replica, but must come back as the master.
                config.set("replicaof", "no one");
            }),
            Fault::Cut => {
                let over = Instant::now() + length;
                while Instant::now() < over {
                    // Cut the clients and subscribers, but not the replicas.
                    for kind in ["normal", "pubsub"] {
                        run_command(&self.group.servers[number], &["CLIENT", "KILL", "TYPE", kind])?;
                    }
                    thread::sleep(Duration::from_millis(random.u64(5..100)));
                }
            }
            Fault::Delay => {
                // Stay below one second, after which the sentinels consider the master dead.
                let hold_up = random.u64(50..800).to_string();
                run_command(&self.group.servers[number], &["CLIENT", "PAUSE", &hold_up, "ALL"])?;
                thread::sleep(length);
            }
            Fault::Pause | Fault::Flush | Fault::Fill => {
                inject_one(&mut self.group.servers[number], None, fault, length, random)?;
            }
            other => bail!("`{}` is not a fault of Sentinel", other.name()),
        }
        // The next fault needs a master.
        until("one master, which the others follow", || self.is_healthy())?;
        Ok(what)
    }

    fn until_healthy(&mut self) -> Result<()> {
        until("one master, which the others follow", || self.is_healthy())
    }

    fn all(&self) -> Vec<&RedisServer> {
        self.group.servers.iter().collect()
    }
}
