//! The configuration file of a test server.

use std::fmt::Write as _;
use std::path::Path;
use std::sync::atomic::Ordering;

use crate::server::{HARNESS, IS_BEFORE_7, log_file, snapshot, socket};

/// Directives for redis.conf, in addition to the defaults of the harness.
#[derive(Debug, Default)]
pub struct Config {
    lines: String,
    tls_only: bool,
    role: Role,
    /// Whether the test has set `appendonly` itself.
    sets_append_only: bool,
}

/// The mode in which redis-server runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Role {
    #[default]
    Server,
    /// A node of a cluster, with a bus at its port + 10000.
    Node,
    Sentinel,
}

impl Config {
    /// Adds a directive, e.g. `("maxmemory", "2mb")`.
    pub fn set(&mut self, name: &str, value: impl std::fmt::Display) -> &mut Config {
        self.sets_append_only |= name == "appendonly";
        writeln!(self.lines, "{name} {value}").unwrap();
        self
    }

    /// Enables TLS on the TCP port, with these PEM files.
    pub fn tls(&mut self, certificate: &Path, key: &Path) -> &mut Config {
        self.tls_only = true;
        self.set("tls-cert-file", certificate.display())
            .set("tls-key-file", key.display())
            .set("tls-auth-clients", "no")
    }

    /// Like [`Config::tls`], and requires a client certificate from this authority.
    pub fn tls_for_known_clients(&mut self, certificate: &Path, key: &Path, authority: &Path) -> &mut Config {
        self.tls(certificate, key)
            .set("tls-ca-cert-file", authority.display())
            .set("tls-auth-clients", "yes")
    }

    /// A node of a cluster.
    pub fn cluster_node(&mut self) -> &mut Config {
        self.role = Role::Node;
        self.set("cluster-enabled", "yes")
            .set("cluster-config-file", "nodes.conf")
    }

    /// Runs the server as a sentinel.
    pub fn sentinel(&mut self) -> &mut Config {
        self.role = Role::Sentinel;
        self
    }

    /// A replica of the server at this port of 127.0.0.1.
    pub fn replica_of(&mut self, port: u16) -> &mut Config {
        // Synchronize at once, without waiting for more replicas.
        self.set("replicaof", format_args!("127.0.0.1 {port}"))
            .set("repl-diskless-sync-delay", 0)
    }

    /// Returns true if the server has an append-only file only so that the library accepts jobs and
    /// `once`. A restart deletes that file.
    pub(crate) fn has_disposable_aof(&self) -> bool {
        !self.sets_append_only && self.role != Role::Sentinel
    }

    pub(crate) fn role(&self) -> Role {
        self.role
    }

    /// The whole file, for a server in this folder.
    pub(crate) fn text(&self, folder: &Path, port: u16, until_restart: &Config) -> String {
        let (plain, tls) = if self.tls_only { (0, port) } else { (port, 0) };
        let tls = if tls == 0 {
            String::new()
        } else {
            format!("tls-port {tls}\n")
        };
        let is_before_7 = IS_BEFORE_7.load(Ordering::SeqCst);
        let debug = if is_before_7 { "" } else { "enable-debug-command yes\n" };
        // Redis 6.0 has no rules for channels, and in 6.2 a user without one has all of them.
        let channels = if is_before_7 { "" } else { "&*" };
        // With an append-only file, Redis would not load the snapshot.
        let has_aof = self.has_disposable_aof() && !snapshot(folder).exists();
        let append_only = if has_aof { "yes" } else { "no" };
        let (socket, log, folder) = (socket(folder), log_file(folder), folder.display());
        format!(
            "bind 127.0.0.1\n\
             protected-mode no\n\
             port {plain}\n\
             {tls}\
             unixsocket {}\n\
             unixsocketperm 700\n\
             dir {folder}\n\
             logfile {}\n\
             daemonize no\n\
             save \"\"\n\
             appendonly {append_only}\n\
             appendfsync no\n\
             auto-aof-rewrite-percentage 0\n\
             {debug}\
             user {HARNESS} on >{HARNESS} ~* {channels} +@all\n\
             {}{}",
            socket.display(),
            log.display(),
            self.lines,
            until_restart.lines,
        )
    }
}
