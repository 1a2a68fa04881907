//! A master with two replicas, and three sentinels.
//!
//! Clients reach each process through a proxy. Cuts and delays are injected with commands to the
//! server, so that they also hit the sentinels.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use fastrand::Rng;
use lock_tests::sentinel_group::{SERVICE, SentinelGroup, SentinelSetup};
use lock_tests::server::unused_port;
use lock_tests::{Proxy, RedisServer};

use super::{Fault, Servers, follows, inject_one, lag, links, role, run_command, seconds, stretch, until};

/// Three servers and their sentinels.
pub(crate) struct Sentinel {
    group: SentinelGroup,
    /// Where the master listens during a partition.
    hidden_port: u16,
}

impl Sentinel {
    pub(crate) fn start(rtt: Duration) -> Sentinel {
        let group = SentinelGroup::start_with(SentinelSetup {
            replicas: Some(2),
            sentinels: Some(3),
            ..SentinelSetup::default()
        });
        let group = group.only_behind_proxies();
        group.proxies().iter().for_each(|proxy| proxy.set_rtt(rtt));
        Sentinel {
            group,
            hidden_port: unused_port(),
        }
    }

    /// The proxy through which clients reach this server.
    fn link(&self, number: usize) -> &Proxy {
        &self.group.proxies()[self.group.sentinels.len() + number]
    }

    fn replicas_of(&self, master: usize) -> Vec<&RedisServer> {
        let mut servers = self.all();
        servers.remove(master);
        servers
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

    /// Whether there is one master, no sentinel is replacing it, and all other servers replicate it.
    fn is_healthy(&self) -> bool {
        let is_calm = |sentinel: &RedisServer| {
            let view = sentinel.try_cli(&["SENTINEL", "MASTER", SERVICE]).unwrap_or_default();
            view.lines().skip_while(|line| *line != "flags").nth(1) == Some("master")
        };
        let is_followed = |master| self.replicas_of(master).into_iter().all(follows);
        self.group.sentinels.iter().all(is_calm) && self.agreed_master().is_some_and(is_followed)
    }

    /// Leaves the master alone with the clients, until `length` after the sentinels have replaced
    /// it. The replicas' links get `link_fault`.
    fn partition(&self, number: usize, link_fault: Fault, length: Duration, random: &mut Rng) -> Result<()> {
        let master = &self.group.servers[number];
        let to_master = Proxy::to(master);
        // One at a time, so that the master is never without a replica.
        for replica in self.replicas_of(number) {
            run_command(replica, &["REPLICAOF", "127.0.0.1", &to_master.port().to_string()])?;
            until("a replica follows through a proxy", || follows(replica))?;
        }
        let far_side = self
            .links()
            .iter()
            .filter(|link| link.port() != self.link(number).port());
        far_side.for_each(Proxy::freeze);
        links::begin(&to_master, link_fault, random);
        self.move_to_port(number, self.hidden_port)?;
        disconnect_sentinels(master)?;

        self.group.until_another_master_than(number);
        thread::sleep(length);

        self.move_to_port(number, master.port())?;
        self.links().iter().for_each(Proxy::thaw);
        Ok(())
    }

    /// Makes a server listen on another port, which only its proxy is told. Open connections stay.
    fn move_to_port(&self, number: usize, port: u16) -> Result<()> {
        run_command(
            &self.group.servers[number],
            &["CONFIG", "SET", "port", &port.to_string()],
        )?;
        self.link(number).lead_to_port(port);
        Ok(())
    }

    fn hand_off(&self) -> Result<()> {
        let old = self.group.master();
        until("another master", || {
            self.group.begin_failover_from(old) && self.agreed_master().is_some_and(|master| master != old)
        })
    }
}

fn disconnect_sentinels(server: &RedisServer) -> Result<()> {
    let clients = server.try_cli(&["CLIENT", "LIST"]).map_err(anyhow::Error::msg)?;
    for client in clients.lines().filter(|client| client.contains(" name=sentinel-")) {
        if let Some(id) = client.split(' ').find_map(|field| field.strip_prefix("id=")) {
            run_command(server, &["CLIENT", "KILL", "ID", id])?;
        }
    }
    Ok(())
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
            Fault::Lag,
            Fault::Partition,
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
            Fault::Partition,
        ]
    }

    fn job_losing_faults(&self) -> Option<&'static [Fault]> {
        // The replicas copy an empty master. A job needs only one of the two replicas, and after a
        // crash the sentinels may promote the other.
        Some(&[Fault::Flush, Fault::Restart, Fault::FailOver])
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
            Fault::Pause => {
                self.group.servers[number].pause();
                if random.bool() {
                    // The clients then open their connections to a master that does not reply.
                    self.link(number).cut();
                }
                thread::sleep(length);
                self.group.servers[number].resume();
            }
            Fault::Lag => {
                let length = stretch(length, random);
                lag(&self.replicas_of(number), length, random);
                what = format!("lag behind server {number} ({})", seconds(length));
            }
            Fault::Partition => {
                let length = stretch(length, random);
                let link_fault = if random.bool() { Fault::Cut } else { Fault::Freeze };
                self.partition(number, link_fault, length, random)?;
                what = format!(
                    "partition of server {number} ({}, {})",
                    link_fault.name(),
                    seconds(length)
                );
            }
            Fault::Flush | Fault::Fill => {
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
