//! A master, its replicas, and the sentinels that watch them.

use std::time::Duration;

use crate::redlock_group::start_all;
use crate::replication::{Replication, info, role, until_in_sync};
use crate::server::Config;
use crate::{Proxy, RedisServer, eventually_blocking};

/// The name under which the sentinels know the master.
pub const SERVICE: &str = "mymaster";
/// The timeout for the sentinels to agree.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(60);

/// A master with replicas and sentinels. A failover takes about 1.5 s.
#[derive(Debug)]
pub struct SentinelGroup {
    // Dropped before the servers, so that they start no failover.
    /// The sentinels.
    pub sentinels: Vec<RedisServer>,
    /// The initial master, and then its replicas. A failover does not change this order.
    pub servers: Vec<RedisServer>,
    /// Empty, or the proxies of the sentinels followed by those of the servers.
    proxies: Vec<Proxy>,
}

/// The options of a [`SentinelGroup`].
#[derive(Debug, Clone, Copy, Default)]
pub struct SentinelSetup<'a> {
    /// How many replicas; 1 unless set.
    pub replicas: Option<usize>,
    /// How many sentinels; 1 unless set. More than half of them have to agree.
    pub sentinels: Option<usize>,
    /// The password of the servers' default user.
    pub password: Option<&'a str>,
    /// The password of the sentinels' default user.
    pub sentinel_password: Option<&'a str>,
}

impl SentinelGroup {
    /// Starts one master, one replica and one sentinel. This setup fails over fastest.
    pub fn start() -> SentinelGroup {
        SentinelGroup::start_with(SentinelSetup::default())
    }

    /// Starts the servers and the sentinels, and waits until they know of each other.
    pub fn start_with(setup: SentinelSetup<'_>) -> SentinelGroup {
        let (replicas, sentinels) = (setup.replicas.unwrap_or(1), setup.sentinels.unwrap_or(1));
        let Replication {
            replicas: followers,
            master,
        } = Replication::start_with(replicas, |config| {
            if let Some(password) = setup.password {
                config.set("requirepass", password).set("masterauth", password);
            }
        });
        let watch = |config: &mut Config| {
            let quorum = sentinels / 2 + 1;
            config
                .sentinel()
                .set(
                    "sentinel monitor",
                    format_args!("{SERVICE} 127.0.0.1 {} {quorum}", master.port()),
                )
                .set("sentinel down-after-milliseconds", format_args!("{SERVICE} 1000"))
                .set("sentinel failover-timeout", format_args!("{SERVICE} 4000"));
            if let Some(password) = setup.password {
                config.set("sentinel auth-pass", format_args!("{SERVICE} {password}"));
            }
            if let Some(password) = setup.sentinel_password {
                config
                    .set("requirepass", password)
                    .set("sentinel sentinel-pass", password);
            }
        };
        let sentinels = start_all(sentinels, |_, config| watch(config));
        let mut servers = vec![master];
        servers.extend(followers);
        let group = SentinelGroup {
            sentinels,
            servers,
            proxies: Vec::new(),
        };
        // The sentinels find each other by what they publish.
        debug(&group.sentinels, &["INFO-PERIOD", "200", "PUBLISH-PERIOD", "200"]);
        group.until_discovered();
        group.set_periods();
        group
    }

    /// Puts a proxy between clients and each process, also after a failover. The processes still
    /// reach each other directly.
    pub fn behind_proxies(mut self) -> SentinelGroup {
        self.proxies = self
            .sentinels
            .iter()
            .chain(&self.servers)
            .map(|server| Proxy::to(server))
            .collect();
        let (to_sentinels, to_servers) = self.proxies.split_at(self.sentinels.len());
        for to_sentinel in to_sentinels {
            for (server, to_server) in self.servers.iter().zip(to_servers) {
                to_sentinel.rewrite_replies(&server.port().to_string(), &to_server.port().to_string());
            }
        }
        self
    }

    /// Like [`SentinelGroup::behind_proxies`], and the sentinels also name each other's proxies. So
    /// a client finds no way around them.
    pub fn only_behind_proxies(self) -> SentinelGroup {
        let group = self.behind_proxies();
        let to_sentinels = &group.proxies[..group.sentinels.len()];
        for to_sentinel in to_sentinels {
            for (other, to_other) in group.sentinels.iter().zip(to_sentinels) {
                to_sentinel.rewrite_replies(&other.port().to_string(), &to_other.port().to_string());
            }
        }
        group
    }

    /// The proxies of [`SentinelGroup::behind_proxies`].
    pub fn proxies(&self) -> &[Proxy] {
        &self.proxies
    }

    /// `redis+sentinel://127.0.0.1:<port>,…/mymaster`
    pub fn url(&self) -> String {
        self.url_with("", &format!("/{SERVICE}"))
    }

    /// The URL with `credentials` (`user:password@`) before the hosts, and `rest` after them.
    pub fn url_with(&self, credentials: &str, rest: &str) -> String {
        let addresses: Vec<_> = self
            .sentinels
            .iter()
            .enumerate()
            .map(|(number, sentinel)| self.proxies.get(number).map_or(sentinel.port(), Proxy::port))
            .map(|port| format!("127.0.0.1:{port}"))
            .collect();
        format!("redis+sentinel://{credentials}{}{rest}", addresses.join(","))
    }

    /// The number of the server that the first sentinel names as the master.
    pub fn master(&self) -> usize {
        self.named_by(&self.sentinels[0]).expect("a master of this group")
    }

    /// The server that the first sentinel names as the master.
    pub fn master_server(&self) -> &RedisServer {
        &self.servers[self.master()]
    }

    /// Disconnects a replica from its master until it is promoted or restarted. It can then be
    /// promoted without the latest writes.
    pub fn cut_off(&self, replica: usize) {
        self.servers[replica].cli(&["CONFIG", "SET", "masteruser", "nobody"]);
        self.servers[replica].cli(&["CONFIG", "SET", "masterauth", "nothing"]);
        eventually_blocking("the replica has lost its master", CONVERGENCE_TIMEOUT, || {
            // Repeated, because the replica may have reconnected before it had the wrong password.
            self.master_server().cli(&["CLIENT", "KILL", "TYPE", "replica"]);
            info(&self.servers[replica], "replication", "master_link_status").as_deref() == Some("down")
        });
    }

    /// Kills the master, waits for the failover, and returns the new master's index.
    pub fn fail_over(&mut self) -> usize {
        let old = self.master();
        self.servers[old].kill();
        self.until_another_master_than(old)
    }

    /// Returns whether the first sentinel has selected a replica to replace `old`, and runs
    /// `SENTINEL FAILOVER` if it is not at work on that.
    ///
    /// Call it until it returns true. The sentinel refuses until it has seen a replica that is in
    /// sync, and aborts a failover that it has accepted if the replica's INFO grows too old first.
    pub fn begin_failover_from(&self, old: usize) -> bool {
        let sentinel = &self.sentinels[0];
        let view = sentinel.cli(&["SENTINEL", "MASTER", SERVICE]);
        match field(&view, "failover-state") {
            Some(state) => !matches!(state, "wait_start" | "select_slave"),
            None if field(&view, "port") != Some(&self.servers[old].port().to_string()) => true,
            None => {
                let _may_be_refused = sentinel.try_cli(&["SENTINEL", "FAILOVER", SERVICE]);
                false
            }
        }
    }

    /// Runs `SENTINEL FAILOVER`, and waits until the old master is a replica that is in sync.
    pub fn fail_over_as_planned(&self) {
        let old = self.master();
        eventually_blocking("the failover begins", CONVERGENCE_TIMEOUT, || {
            self.begin_failover_from(old)
        });
        let (master, replica) = (&self.servers[self.until_another_master_than(old)], &self.servers[old]);
        until_in_sync(replica);
        // After a full sync, the master may hold back later writes for another second.
        let marker = format!("in-sync:{}", fastrand::u64(..));
        master.cli(&["SET", &marker, ""]);
        eventually_blocking("the replica gets new writes", CONVERGENCE_TIMEOUT, || {
            replica.exists(&marker)
        });
    }

    /// Waits until all sentinels agree on a master other than `old`, and it has that role. Returns
    /// its index.
    pub fn until_another_master_than(&self, old: usize) -> usize {
        let mut new = old;
        eventually_blocking("the sentinels name another master", CONVERGENCE_TIMEOUT, || {
            let named: Vec<_> = self.sentinels.iter().map(|sentinel| self.named_by(sentinel)).collect();
            let agreed = named.iter().all(|name| *name == named[0]);
            match named[0] {
                Some(number) if agreed && number != old => new = number,
                _ => return false,
            }
            role(&self.servers[new]) == "master"
        });
        new
    }

    /// Restarts a killed server as a replica of the current master, and waits until it is in sync.
    pub fn restart_as_replica(&mut self, number: usize) {
        let master = self.master_server().port();
        self.servers[number].restart_with(|config| {
            config.set("replicaof", format_args!("127.0.0.1 {master}"));
        });
        until_in_sync(&self.servers[number]);
    }

    /// Restarts a killed master in its old role. The sentinels demote it only after about a minute.
    pub fn restart_as_stale_master(&mut self, number: usize) {
        // The sentinels demote a stale master after four publish periods.
        debug(&self.sentinels, &["PUBLISH-PERIOD", "15000"]);
        self.servers[number].restart();
    }

    /// Lets the sentinels make a stale master a replica, and waits until it is one.
    pub fn until_demoted(&self, number: usize) {
        self.set_periods();
        eventually_blocking("the stale master is a replica", CONVERGENCE_TIMEOUT, || {
            role(&self.servers[number]) == "slave"
        });
    }

    /// Shortens the sentinels' periods, so that a failover takes two seconds instead of ten.
    fn set_periods(&self) {
        let all = &self.sentinels;
        // Keep the PING period long enough. A replica is not promoted if its INFO is older than
        // five such periods, and during an outage the sentinels request INFO only once a second.
        debug(all, &["INFO-PERIOD", "200", "PING-PERIOD", "500", "ASK-PERIOD", "100"]);
        debug(all, &["TILT-TRIGGER", "20000", "ELECTION-TIMEOUT", "2000"]);
        // A sentinel demotes a master that it does not expect after four publish periods. The first
        // one runs planned failovers, and takes a second to tell the others whom it has promoted.
        // So these keep Redis's default.
        debug(&all[..1], &["PUBLISH-PERIOD", "200"]);
        debug(&all[1..], &["PUBLISH-PERIOD", "2000"]);
    }

    /// Waits until every sentinel knows all replicas and the other sentinels.
    fn until_discovered(&self) {
        let replicas = (self.servers.len() - 1).to_string();
        let others = (self.sentinels.len() - 1).to_string();
        for sentinel in &self.sentinels {
            eventually_blocking("a sentinel knows all", CONVERGENCE_TIMEOUT, || {
                let known = sentinel.cli(&["SENTINEL", "MASTER", SERVICE]);
                field(&known, "num-slaves") == Some(&replicas)
                    && field(&known, "num-other-sentinels") == Some(&others)
                    && field(&known, "flags") == Some("master")
            });
        }
    }

    fn named_by(&self, sentinel: &RedisServer) -> Option<usize> {
        let address = sentinel
            .try_cli(&["SENTINEL", "GET-MASTER-ADDR-BY-NAME", SERVICE])
            .ok()?;
        let port: u16 = address.lines().nth(1)?.parse().ok()?;
        self.servers.iter().position(|server| server.port() == port)
    }
}

fn debug(sentinels: &[RedisServer], settings: &[&str]) {
    for sentinel in sentinels {
        let _only_slower_before_7_0 = sentinel.try_cli(&[&["SENTINEL", "DEBUG"], settings].concat());
    }
}

/// A field of the reply to `SENTINEL MASTER`.
fn field<'a>(view: &'a str, name: &str) -> Option<&'a str> {
    view.lines().skip_while(|line| *line != name).nth(1)
}
