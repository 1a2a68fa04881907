//! `cargo xtask mysql`: the tests of `lock-mysql` and of the CLI with it, on real servers.

use std::path::PathBuf;
use std::process::Stdio;
use std::{fs, panic, thread};

use anyhow::Result;

use crate::shell::{Shell, find_program};
use crate::{lint, packages, servers};

/// Tells the harness which server to start.
pub(crate) const VARIABLE: &str = "LOCK_TESTS_MYSQL";
pub(crate) const MYSQL: &str = "mysql-8.4";
const MARIADB: &str = "mariadb";
/// Every run selects both, so that sqlx and the runtime are built with only one set of features.
const PACKAGES: &str = "--package=lock-mysql --package=lock-cli --features=lock-cli/mysql";

#[derive(Default, clap::Args)]
pub(crate) struct Flags {
    /// Run all suites on this server, instead of dividing them between mysql-8.4 and mariadb
    #[arg(long, value_name = "NAME", value_parser = [MARIADB, "mysql-8.0", MYSQL, "mysql-9"])]
    server: Option<String>,
    /// Run no tests: start a server, and print its URL
    #[arg(long)]
    serve: bool,
    /// Run only the chaos test, for this long and on one server
    #[arg(long, conflicts_with = "serve")]
    minutes: Option<u64>,
}

/// Installs a server if it is missing. Returns a folder with `bin/mysqld`, and with a new data
/// directory in `template`.
///
/// # Errors
/// When the installation fails.
pub(crate) fn provide(shell: &Shell, name: &str) -> Result<PathBuf> {
    if name == MARIADB {
        let missing = packages::missing(shell, packages::MARIADB);
        println!("{}", missing.describe());
        missing.provide(shell)?;
    }
    let folder = shell.target().join("servers").join(name);
    // Written last, so that an interrupted installation is repeated.
    let installed = folder.join("installed");
    if installed.exists() {
        return Ok(folder);
    }
    let program = folder.join("bin/mysqld");
    let (mut initialize, flags) = if let Some(version) = name.strip_prefix("mysql-") {
        println!("installing {name} from conda-forge into {}", folder.display());
        servers::from_conda_forge(shell, &[&format!("mysql-server={version}")], &folder)?;
        (shell.command(program), ["--initialize-insecure", "--user=root"])
    } else {
        servers::remove_earlier_attempt(&folder)?;
        fs::create_dir_all(folder.join("bin"))?;
        let system = find_program("mariadbd").unwrap_or_else(|| "/usr/sbin/mariadbd".into());
        shell.run(shell.command("ln").arg("-s").args([system, program]))?;
        (shell.command("mariadb-install-db"), ["--skip-test-db", "--force"])
    };
    initialize.arg(format!(
        "--defaults-file={}/tests/src/mysql.cnf",
        shell.root().display()
    ));
    initialize.arg(format!("--datadir={}/template", folder.display()));
    shell.run(initialize.args(flags))?;
    fs::write(installed, "")?;
    Ok(folder)
}

/// # Errors
/// When a server cannot be installed, or a test fails.
pub(crate) fn run(shell: &Shell, flags: &Flags) -> Result<()> {
    let cargo = |server: &PathBuf, arguments: &str| {
        let mut command = shell.cargo(arguments.split(' '));
        command.env(VARIABLE, server);
        command
    };
    let first = provide(shell, flags.server.as_deref().unwrap_or(MYSQL))?;
    if flags.serve {
        let serve = "run --quiet --package lock-tests --no-default-features --bin test-child mysql";
        return shell.run(cargo(&first, serve).stdin(Stdio::inherit()));
    }
    if let Some(minutes) = flags.minutes {
        let mut chaos = cargo(&first, &format!("test {PACKAGES} --test=chaos"));
        return shell.run(chaos.env("LOCK_TESTS_SECONDS", (minutes * 60).to_string()));
    }
    shell.run(&mut cargo(&first, &format!("test {PACKAGES} --doc")))?;
    shell.run(&mut cargo(&first, &format!("test {PACKAGES} --lib")))?;
    // `server` covers every statement, so the other suites need only one of the servers. MariaDB
    // gets those that start many, because it starts faster.
    let plan = match flags.server {
        Some(_) => vec![(first, "--test=behaviour --test=mysql --test=chaos")],
        None => vec![
            (first, "--test=chaos"),
            (provide(shell, MARIADB)?, "--test=behaviour --test=mysql"),
        ],
    };
    let test = |(server, suites): &(PathBuf, &str)| {
        let arguments = format!("test {PACKAGES} --test=server {suites} -- --test-threads=4");
        let skipped = server.ends_with(MARIADB).then_some("--skip=_not_on_mariadb");
        shell.run(cargo(server, &arguments).args(skipped))
    };
    // The tests mostly wait, so the servers are tested at the same time.
    thread::scope(|scope| {
        let runs: Vec<_> = plan.iter().map(|part| scope.spawn(move || test(part))).collect();
        runs.into_iter()
            .try_for_each(|run| run.join().unwrap_or_else(|payload| panic::resume_unwind(payload)))
    })
}

/// Lints and tests `lock-mysql` for `cargo xtask ci`. The other steps skip it, so that they need not
/// build sqlx.
///
/// # Errors
/// When clippy or rustdoc reports a warning, or a test fails.
pub(crate) fn check(shell: &Shell) -> Result<()> {
    lint::package(shell, "lock-mysql")?;
    run(shell, &Flags::default())
}
