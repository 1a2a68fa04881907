//! A real MySQL or MariaDB server on loopback, which can be killed, paused and restarted.

use std::fs::{self, File};
use std::io::Read as _;
use std::net::TcpStream;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use tempfile::TempDir;

use crate::eventually_blocking;
use crate::process::{self, Owned};
use crate::server::unused_port;

const START_TIMEOUT: Duration = Duration::from_secs(120);
const SETTINGS: &str = concat!("--defaults-file=", env!("CARGO_MANIFEST_DIR"), "/src/mysql.cnf");
/// The user has no password, because MySQL would accept one only from clients with TLS.
const SET_UP: &str = "CREATE DATABASE IF NOT EXISTS test;
CREATE USER IF NOT EXISTS tester@'%';
GRANT ALL ON *.* TO tester@'%' WITH GRANT OPTION;
";

/// A server, which is killed when dropped. Its methods panic if they fail.
#[derive(Debug)]
pub struct MySqlServer {
    // Declared before the folder, so that the server is killed before it is deleted.
    process: Option<Owned>,
    folder: TempDir,
    port: u16,
    flags: Vec<String>,
}

impl MySqlServer {
    /// Starts a server with the empty database `test`, and waits until it accepts connections.
    pub fn start() -> Self {
        Self::start_with(&[])
    }

    /// Like [`start`](Self::start), for a server on which [`stall_commits`] works.
    pub fn start_with_binlog() -> Self {
        let plugin = (!is_mariadb()).then_some("--plugin-load-add=semisync_source.so");
        Self::start_with(&[&["--log-bin=binlog", "--binlog-format=ROW"], plugin.as_slice()].concat())
    }

    /// Like [`start`](Self::start), with additional flags for the server.
    pub fn start_with(flags: &[&str]) -> Self {
        let folder = tempfile::tempdir().unwrap();
        // Copying a data directory is much faster than initializing one.
        let paths = [installation().join("template"), folder.path().join("data")];
        assert!(Command::new("cp").arg("-R").args(paths).status().unwrap().success());
        fs::write(folder.path().join("init.sql"), SET_UP).unwrap();
        let mut server = Self {
            process: None,
            folder,
            port: unused_port(),
            flags: flags.iter().map(|flag| (*flag).to_owned()).collect(),
        };
        server.restart();
        server
    }

    /// Returns the URL of the database `test`, for a user with all privileges.
    pub fn url(&self) -> String {
        url(self.port)
    }

    /// Returns the port.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the running server's process, to pause it.
    pub fn process(&self) -> &Owned {
        self.process.as_ref().unwrap()
    }

    /// Kills the server.
    pub fn kill(&mut self) {
        self.process = None;
    }

    /// Kills the server if it runs, starts it with the same data, and waits for it.
    pub fn restart(&mut self) {
        self.kill();
        let (folder, log) = (self.folder.path().display(), self.folder.path().join("log"));
        let mut command = process::command(installation().join("bin/mysqld").canonicalize().unwrap());
        // The server refuses to run as root without `--user`, and ignores the flag otherwise.
        command.args([SETTINGS, "--user=root"]).args([
            format!("--port={}", self.port),
            format!("--datadir={folder}/data"),
            format!("--tmpdir={folder}"),
            format!("--socket={folder}/socket"),
            format!("--pid-file={folder}/pid"),
            format!("--init-file={folder}/init.sql"),
        ]);
        command.args(&self.flags).stderr(File::create(&log).unwrap());
        let mut process = Owned::spawn(command);
        eventually_blocking("the server's greeting", START_TIMEOUT, || {
            assert!(process.ended().is_none(), "{}", fs::read_to_string(&log).unwrap());
            self.read_greeting().is_ok()
        });
        self.process = Some(process);
    }

    fn read_greeting(&self) -> std::io::Result<()> {
        let mut stream = TcpStream::connect(("127.0.0.1", self.port))?;
        stream.set_read_timeout(Some(Duration::from_secs(2)))?;
        stream.read_exact(&mut [0])
    }
}

/// Returns [`MySqlServer::url`] with another port, such as that of a proxy.
pub fn url(port: u16) -> String {
    format!("mysql://tester@127.0.0.1:{port}/test")
}

/// Returns the SQL that makes each commit wait for a semi-synchronous replica, of which there is
/// none, or that ends those waits.
pub fn stall_commits(stall: bool) -> String {
    let name = if is_mariadb() {
        "rpl_semi_sync_master"
    } else {
        "rpl_semi_sync_source"
    };
    format!("SET GLOBAL {name}_timeout = 3600000; SET GLOBAL {name}_enabled = {stall}")
}

fn is_mariadb() -> bool {
    installation().ends_with("mariadb")
}

/// Returns the folder with `bin/mysqld`, and with a new data directory in `template`.
fn installation() -> PathBuf {
    let folder = std::env::var_os("LOCK_TESTS_MYSQL");
    folder
        .expect("LOCK_TESTS_MYSQL is not set; run `cargo xtask mysql`")
        .into()
}
