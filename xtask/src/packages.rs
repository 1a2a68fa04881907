//! Finds the programs that the tests need, and installs missing ones from Debian if it has permission.

use std::io::{IsTerminal, stdin};

use anyhow::{Context, Result, bail};

use crate::shell::{Shell, find_program};

/// A program, and the Debian package that provides it.
type Program = (&'static str, &'static str);

pub(crate) const REDIS: &[Program] = &[("redis-server", "redis-server")];
/// The harness finds a server's child processes with `pgrep`.
pub(crate) const POSTGRES: &[Program] = &[("initdb", "postgresql"), ("pgrep", "procps")];
pub(crate) const PGBOUNCER: &[Program] = &[("pgbouncer", "pgbouncer")];
pub(crate) const TWEMPROXY: &[Program] = &[("nutcracker", "nutcracker")];
pub(crate) const PGPOOL: &[Program] = &[("pgpool", "pgpool2")];
/// The library that diesel links.
pub(crate) const LIBPQ: &[Program] = &[("pg_config.libpq-dev", "libpq-dev")];
/// Creates certificates as the PostgreSQL manual does.
pub(crate) const OPENSSL: &[Program] = &[("openssl", "openssl")];
/// For the web page of `lock-cli`.
pub(crate) const BROWSER: &[Program] = &[("chromium", "chromium"), ("chromedriver", "chromium-driver")];
/// For the alert rules in `examples/monitoring`.
pub(crate) const PROMETHEUS: &[Program] = &[("prometheus", "prometheus")];
/// Install the Redis clients of other languages.
pub(crate) const PIP_AND_NPM: &[Program] = &[("pip3", "python3-pip"), ("npm", "npm")];
pub(crate) const LUACHECK: &[Program] = &[("luacheck", "lua-check")];
/// Counts instructions.
pub(crate) const VALGRIND: &[Program] = &[("valgrind", "valgrind")];
/// Shifts the clock of a process.
pub(crate) const FAKETIME: &[Program] = &[("faketime", "faketime")];
/// `mariadb-install-db` needs `my_print_defaults`.
pub(crate) const MARIADB: &[Program] = &[
    ("mariadbd", "mariadb-server-core"),
    ("my_print_defaults", "mariadb-client-core"),
];
/// The programs needed to build etcd-client and to download etcd.
pub(crate) const ETCD: &[Program] = &[
    ("protoc", "protobuf-compiler"),
    ("protoc", "libprotobuf-dev"),
    ("curl", "curl"),
];

/// Installs packages and starts no service.
const INSTALL: &str = "xtask/src/install-packages.sh";

/// The programs that are not installed yet.
pub(crate) struct Missing {
    programs: Vec<Program>,
    /// The prefix of the install command, such as `sudo -n`. If `None`, the user must install them.
    prefix: Option<&'static [&'static str]>,
}

/// Finds out which of these programs are not installed.
pub(crate) fn missing(shell: &Shell, needed: &[Program]) -> Missing {
    let programs = needed.iter().copied().filter(|(program, _)| !is_installed(program));
    let programs: Vec<_> = programs.collect();
    let root = || shell.succeeds(shell.command("sh").args(["-c", r#"[ "$(id -u)" = 0 ]"#]));
    let prefix: Option<&[&str]> = if programs.is_empty() || find_program("apt-get").is_none() {
        None
    } else if root() {
        Some(&[])
    } else if shell.succeeds(shell.command("sudo").args(["-n", "true"])) {
        Some(&["sudo", "-n"])
    } else {
        None
    };
    Missing { programs, prefix }
}

/// Searches the PATH, and the folders in which Debian puts PostgreSQL and its poolers.
fn is_installed(program: &str) -> bool {
    let versions = std::fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
    let mut folders = versions
        .map(|version| version.path().join("bin"))
        .chain(["/usr/sbin".into()]);
    find_program(program).is_some() || folders.any(|folder| folder.join(program).is_file())
}

impl Missing {
    /// Describes what [`provide`](Self::provide) will do.
    pub(crate) fn describe(&self) -> String {
        let packages = self.packages().join(", ");
        match self.prefix {
            _ if self.programs.is_empty() => {
                "the tests start servers on 127.0.0.1, and end what they started".to_owned()
            }
            Some(prefix) => {
                let by = if prefix.is_empty() { "as root" } else { "by sudo" };
                format!("install Debian's packages {packages} {by}; their services are not started")
            }
            None => format!("there is no {packages}, and no right to install it"),
        }
    }

    /// Installs the missing programs. At a terminal, it asks first.
    ///
    /// # Errors
    /// When they cannot be installed. The error has the command to install them by hand.
    pub(crate) fn provide(&self, shell: &Shell) -> Result<()> {
        if self.programs.is_empty() {
            return Ok(());
        }
        let programs: Vec<_> = self.programs.iter().map(|(program, _)| *program).collect();
        let by_hand = format!(
            "the tests need {} on the PATH; on Debian and Ubuntu: `sudo apt-get install {}`",
            programs.join(", "),
            self.packages().join(" ")
        );
        let Some(prefix) = self.prefix else {
            bail!(by_hand);
        };
        if stdin().is_terminal() {
            eprint!("This will {}. Continue? [y/N] ", self.describe());
            let mut answer = String::new();
            stdin().read_line(&mut answer).context("cannot read the answer")?;
            if !matches!(answer.trim(), "y" | "Y" | "yes") {
                bail!(by_hand);
            }
        }
        let mut words = prefix.iter().copied().chain(["sh", INSTALL]).chain(self.packages());
        let mut command = shell.command(words.next().unwrap_or("sh"));
        command.args(words);
        shell.run(&mut command).with_context(|| by_hand.clone())?;
        if programs.iter().any(|program| !is_installed(program)) {
            bail!("the packages were installed, but {by_hand}");
        }
        Ok(())
    }

    fn packages(&self) -> Vec<&'static str> {
        self.programs.iter().map(|(_, package)| *package).collect()
    }
}
