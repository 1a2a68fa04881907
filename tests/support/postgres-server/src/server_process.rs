//! A server process with its folder and port. All three are cleaned up even if the test process is
//! killed.

use std::fs::{self, File};
use std::net::{TcpStream, UdpSocket};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, geteuid, kill_process, waitid};

use crate::scratch::scratch_folder;

/// The user id of `nobody`. PostgreSQL and PgBouncer refuse to run as root.
const NOBODY: u32 = 65_534;
const TIMEOUT: Duration = Duration::from_secs(60);
/// A script that stops the server and deletes its folder when its input closes. Unlike `Drop`, this
/// also works for a server in a static, and when the test is killed.
const CLEAN_UP: &str = r#"read -r _
if pid=$(cat "$1/pid"); then
    kill -CONT $pid $(pgrep -P $pid); kill -QUIT $pid
    for _ in $(seq 100); do kill -0 $pid && sleep 0.05 || break; done
    # PgBouncer ignores SIGQUIT if a shell has started the tests in the background.
    kill -0 $pid && kill -KILL $pid
fi
rm -rf "$1""#;

#[derive(Debug)]
pub(crate) struct ServerProcess {
    pub(crate) folder: PathBuf,
    pub(crate) port: u16,
    /// Keeps other tests away from the port, also while the server is down.
    _reserved: UdpSocket,
    process: Option<Child>,
    cleaner: Child,
}

impl ServerProcess {
    pub(crate) fn new() -> Self {
        Self::new_in(scratch_folder())
    }

    pub(crate) fn new_in(parent: &Path) -> Self {
        let folder = tempfile::Builder::new()
            .prefix("lock-pg")
            .tempdir_in(parent)
            .unwrap()
            .keep();
        if geteuid().is_root() {
            std::os::unix::fs::chown(&folder, Some(NOBODY), Some(NOBODY)).unwrap();
        }
        let mut cleaner = Command::new("sh");
        cleaner.args(["-c", CLEAN_UP, "sh"]).arg(&folder).process_group(0);
        cleaner
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        // These ports are below the ephemeral range, which clients use.
        let mut addresses = (0..1_000).map(|_| ("127.0.0.1", fastrand::u16(10_000..12_000)));
        let reserve = |address| {
            UdpSocket::bind(address)
                .ok()
                .filter(|_| TcpStream::connect(address).is_err())
        };
        let reserved = addresses.find_map(reserve).expect("a port is free");
        Self {
            folder,
            port: reserved.local_addr().unwrap().port(),
            _reserved: reserved,
            process: None,
            cleaner: cleaner.spawn().unwrap(),
        }
    }

    /// A command that runs in the folder, as its owner.
    pub(crate) fn command(&self, name: &str) -> Command {
        let mut command = Command::new(find_program(name));
        command.current_dir(&self.folder).env_clear().stdin(Stdio::null());
        // Without a locale, Homebrew's build asks macOS for one, which starts a thread. PostgreSQL
        // then exits with "postmaster became multithreaded during startup".
        command.env("LC_ALL", "C");
        if geteuid().is_root() {
            command.uid(NOBODY).gid(NOBODY);
        }
        command
    }

    /// Writes a file that only the server can read.
    pub(crate) fn write(&self, name: &str, text: &str) {
        let path = self.folder.join(name);
        fs::write(&path, text).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
        if geteuid().is_root() {
            std::os::unix::fs::chown(&path, Some(NOBODY), Some(NOBODY)).unwrap();
        }
    }

    /// Starts the server, and waits until it accepts connections. The start is retried, because
    /// PostgreSQL exits if processes of a killed server still exist.
    pub(crate) fn start(&mut self, name: &str, arguments: &[&str]) {
        let started = Instant::now();
        loop {
            if self
                .process
                .as_mut()
                .is_none_or(|process| process.try_wait().unwrap().is_some())
            {
                let log = File::options()
                    .create(true)
                    .append(true)
                    .open(self.folder.join("log"))
                    .unwrap();
                let process = self
                    .command(name)
                    .args(arguments)
                    .stdout(Stdio::null())
                    .stderr(log)
                    .process_group(0)
                    .spawn();
                let id = self.process.insert(process.unwrap()).id();
                self.write("pid", &id.to_string());
            }
            let address = format!("host=127.0.0.1 port={} user=shop dbname=postgres", self.port);
            if self
                .command("pg_isready")
                .args(["-q", "-d", &address])
                .status()
                .unwrap()
                .success()
            {
                return;
            }
            assert!(started.elapsed() < TIMEOUT, "{name} did not start");
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    /// Sends a signal to the server and to each of its children, which have their own process groups.
    pub(crate) fn signal(&self, signal: Signal) {
        let Some(process) = &self.process else { return };
        // Stop the server first, so that it forks no more children. Wait until it has stopped,
        // because a fork in progress continues after the signal.
        kill_process(Pid::from_child(process), Signal::STOP).unwrap();
        let stopped = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
        waitid(WaitId::Pid(Pid::from_child(process)), stopped).unwrap();
        let children = output(Command::new("pgrep").args(["-P", &process.id().to_string()])).unwrap_or_default();
        for child in children.lines().filter_map(|id| Pid::from_raw(id.parse().ok()?)) {
            // The child may have exited already.
            let _ = kill_process(child, signal);
        }
        kill_process(Pid::from_child(process), signal).unwrap();
    }

    /// Sends this signal to the server, and waits for it to exit.
    pub(crate) fn end(&mut self, signal: Signal) {
        self.signal(if signal == Signal::KILL { signal } else { Signal::CONT });
        if let Some(mut process) = self.process.take() {
            kill_process(Pid::from_child(&process), signal).unwrap();
            process.wait().unwrap();
            fs::remove_file(self.folder.join("pid")).unwrap();
        }
    }
}

impl Drop for ServerProcess {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let log = fs::read_to_string(self.folder.join("log")).unwrap_or_default();
            let lines: Vec<_> = log.lines().collect();
            eprintln!(
                "the log of port {}:\n{}",
                self.port,
                lines[lines.len().saturating_sub(15)..].join("\n")
            );
        }
        self.end(Signal::QUIT);
        // `wait` closes the script's input, which starts the cleanup.
        self.cleaner.wait().unwrap();
    }
}

/// Runs a command. Returns what it has printed, or its error.
pub(crate) fn output(command: &mut Command) -> Result<String, String> {
    let output = command.output().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    let text = |bytes| String::from_utf8_lossy(bytes).trim().to_owned();
    if output.status.success() {
        Ok(text(&output.stdout))
    } else {
        Err(text(&output.stderr))
    }
}

pub(crate) fn find_program(name: &str) -> PathBuf {
    let found = installed(name).next();
    found.unwrap_or_else(|| panic!("{name} is not installed: `cargo xtask ci` installs it"))
}

/// Returns each installed program with this name, the preferred one first.
pub(crate) fn installed(name: &str) -> impl Iterator<Item = PathBuf> {
    let named = std::env::var_os("POSTGRES_BIN").map(PathBuf::from);
    let debian = fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
    let newest = debian
        .map(|version| version.path().join("bin"))
        .filter(|folder| folder.join("initdb").exists())
        .max();
    let path = std::env::var_os("PATH").unwrap_or_default();
    let folders = named
        .into_iter()
        .chain(newest)
        .chain(Vec::from_iter(std::env::split_paths(&path)))
        .chain(["/usr/sbin".into()]);
    folders
        .map(move |folder| folder.join(name))
        .filter(|program| program.is_file())
}
