//! A real etcd cluster on loopback, whose members can be killed, paused and cut off.

use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};
use std::thread;
use std::time::Duration;

use tempfile::TempDir;

use crate::eventually_blocking;
use crate::process::{self, Owned};
use crate::server::unused_port;

const START_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the folder with `etcd` and `etcdctl`. Its subfolder `old` has an `etcd` from before the
/// fix for stalled leaders.
pub fn programs() -> PathBuf {
    let folder = std::env::var_os("ETCD_BIN");
    folder.expect("ETCD_BIN is not set; run `cargo xtask etcd`").into()
}

/// An etcd cluster, which is killed when dropped. Its methods panic if they fail.
#[derive(Debug)]
pub struct EtcdCluster {
    // Declared before the folder, so that the members are killed before it is deleted.
    members: Vec<Member>,
    folder: TempDir,
    program: PathBuf,
    flags: Vec<String>,
    /// The relay port of the member that is cut off, or 0.
    isolated: Arc<AtomicU16>,
}

#[derive(Debug)]
struct Member {
    process: Option<Owned>,
    client_port: u16,
    peer_port: u16,
    /// The port at which the other members reach this one.
    relay_port: u16,
}

impl EtcdCluster {
    /// Starts `count` members with these additional flags, and waits for a leader. In a flag,
    /// `CLIENT_URL` stands for the member's URL.
    pub fn start(count: usize, flags: &[&str]) -> Self {
        Self::start_program(&programs().join("etcd"), count, flags)
    }

    /// Like [`start`](Self::start), with another version of etcd.
    pub fn start_program(program: &Path, count: usize, flags: &[&str]) -> Self {
        let isolated = Arc::<AtomicU16>::default();
        let member = |_| {
            let peer_port = unused_port();
            Member {
                process: None,
                client_port: unused_port(),
                peer_port,
                relay_port: relay(peer_port, &isolated),
            }
        };
        let mut cluster = Self {
            members: (0..count).map(member).collect(),
            folder: tempfile::tempdir().unwrap(),
            program: program.to_owned(),
            flags: flags.iter().map(|flag| (*flag).to_owned()).collect(),
            isolated,
        };
        (0..count).for_each(|index| cluster.restart(index));
        cluster.until_healthy();
        cluster
    }

    /// Returns the ports for clients.
    pub fn ports(&self) -> Vec<u16> {
        self.members.iter().map(|member| member.client_port).collect()
    }

    /// Returns the URLs for clients.
    pub fn endpoints(&self) -> Vec<String> {
        self.ports().into_iter().map(url).collect()
    }

    /// Kills a member if it runs, and starts it without waiting for it.
    pub fn restart(&mut self, index: usize) {
        self.kill(index);
        let peers = self.members.iter().enumerate();
        let peers: Vec<_> = peers
            .map(|(index, peer)| format!("{index}={}", url(peer.relay_port)))
            .collect();
        let (member, mut command) = (&mut self.members[index], process::command(&self.program));
        command.current_dir(self.folder.path()).args([
            format!("--name={index}"),
            format!("--initial-cluster={}", peers.join(",")),
            format!("--initial-advertise-peer-urls={}", url(member.relay_port)),
            format!("--listen-peer-urls={}", url(member.peer_port)),
            format!("--listen-client-urls={}", url(member.client_port)),
            format!("--advertise-client-urls={}", url(member.client_port)),
        ]);
        let log = File::create(self.folder.path().join(format!("{index}.log"))).unwrap();
        let flags = self.flags.iter();
        command.args(flags.map(|flag| flag.replace("CLIENT_URL", &url(member.client_port))));
        command.stderr(log);
        member.process = Some(Owned::spawn(command));
    }

    /// Kills a member.
    pub fn kill(&mut self, index: usize) {
        self.members[index].process = None;
    }

    /// Returns a running member's process, to pause it.
    pub fn process(&self, index: usize) -> &Owned {
        self.members[index].process.as_ref().unwrap()
    }

    /// Cuts a member off from the others, or with `None` reconnects it. Clients still reach it.
    pub fn isolate(&self, index: Option<usize>) {
        let port = index.map_or(0, |index| self.members[index].relay_port);
        self.isolated.store(port, Ordering::SeqCst);
    }

    /// Returns the value of a metric of a member, or `None` if the member does not reply.
    pub fn metric(&self, index: usize, name: &str) -> Option<f64> {
        let metrics = self.http_get(index, "/metrics")?;
        let value = metrics
            .lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        value?.parse().ok()
    }

    /// Waits for a leader, and returns its index.
    pub fn leader(&self) -> usize {
        let mut leader = None;
        eventually_blocking("a leader", START_TIMEOUT, || {
            leader = (0..self.members.len()).find(|index| self.metric(*index, "etcd_server_is_leader") == Some(1.0));
            leader.is_some()
        });
        leader.unwrap()
    }

    /// Waits until each member serves linearizable reads.
    pub fn until_healthy(&self) {
        for index in 0..self.members.len() {
            let is_healthy = || {
                self.http_get(index, "/health")
                    .is_some_and(|text| text.contains("\"true\""))
            };
            eventually_blocking("a healthy member", START_TIMEOUT, is_healthy);
        }
    }

    /// Runs `etcdctl` with these space-separated arguments, and returns its output.
    pub fn etcdctl(&self, arguments: &str) -> String {
        let mut command = Command::new(programs().join("etcdctl"));
        command.arg(format!("--endpoints={}", self.endpoints().join(",")));
        let output = command
            .arg("--command-timeout=30s")
            .args(arguments.split(' '))
            .output()
            .unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    }

    fn http_get(&self, index: usize, path: &str) -> Option<String> {
        let mut stream = TcpStream::connect(("127.0.0.1", self.members[index].client_port)).ok()?;
        stream.set_read_timeout(Some(Duration::from_secs(2))).ok()?;
        write!(stream, "GET {path} HTTP/1.0\r\n\r\n").ok()?;
        std::io::read_to_string(stream).ok()
    }
}

impl Drop for EtcdCluster {
    fn drop(&mut self) {
        for index in (0..self.members.len()).filter(|_| thread::panicking()) {
            let log = fs::read_to_string(self.folder.path().join(format!("{index}.log"))).unwrap_or_default();
            let last: Vec<_> = log.lines().rev().take(5).collect();
            eprintln!("the last lines of member {index}, backwards: {last:#?}");
        }
    }
}

/// Returns the URL of a port on loopback.
pub fn url(port: u16) -> String {
    format!("http://127.0.0.1:{port}")
}

/// Starts a relay to `peer_port`, and returns its port. It drops a connection if the member at
/// either end is `isolated`. The sending member is recognized by its URL in the request header.
fn relay(peer_port: u16, isolated: &Arc<AtomicU16>) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let (own_port, isolated) = (listener.local_addr().unwrap().port(), Arc::clone(isolated));
    let connect = move |client: TcpStream, isolated: Arc<AtomicU16>| {
        let mut head = [0; 2_048];
        let length = client.peek(&mut head).ok()?;
        let head = String::from_utf8_lossy(&head[..length]).into_owned();
        let server = TcpStream::connect(("127.0.0.1", peer_port)).ok()?;
        let copy = |mut from: &TcpStream, mut to: &TcpStream| {
            let (mut buffer, _) = (vec![0; 64 * 1_024], to.set_nodelay(true));
            while let Ok(length @ 1..) = from.read(&mut buffer) {
                let port = isolated.load(Ordering::SeqCst);
                if port == own_port || head.contains(&url(port)) || to.write_all(&buffer[..length]).is_err() {
                    break;
                }
            }
            let _closed = [from, to].map(|stream| stream.shutdown(Shutdown::Both));
        };
        thread::scope(|scope| {
            scope.spawn(|| copy(&server, &client));
            copy(&client, &server);
        });
        Some(())
    };
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let isolated = Arc::clone(&isolated);
            thread::spawn(move || connect(client, isolated));
        }
    });
    own_port
}
