//! Downloads other server versions for `--server NAME`, from conda-forge or Debian.
//!
//! Each goes into `target/servers` with its own libraries. Nothing is installed system-wide.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};

use crate::shell::{Shell, find_program};

/// A server that is ready to be started.
pub(crate) struct Installed {
    pub(crate) kind: Kind,
    /// The value for [`Kind::variable`].
    pub(crate) path: PathBuf,
    /// The tests to skip, because this server lacks a feature that they need.
    pub(crate) lacks: Vec<&'static str>,
    /// The value for `LOCK_TESTS_BACKENDS`.
    pub(crate) backends: &'static str,
}

/// The protocol that a server speaks.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Redis,
    Postgres,
}

impl Kind {
    /// The environment variable that tells the harness which server to start.
    pub(crate) fn variable(self) -> &'static str {
        match self {
            Kind::Redis => "REDIS_SERVER",
            Kind::Postgres => "POSTGRES_BIN",
        }
    }
}

enum Source {
    /// A package with its version.
    CondaForge(&'static str),
    /// The Debian releases and the package name. No version is pinned, because Debian deletes old ones.
    Debian(&'static [&'static str], &'static str),
}

/// The tests that need Redis 7.0.
const BEFORE_REDIS_7: &[&str] = &[
    // An older server does not check the number of replicas before a script's writes.
    "rejected_requests::master_with_too_few_replicas",
    // It rarely replies while it loads data, and has no setting to change that.
    "rejected_requests::server_loading_data",
];

/// The tests whose users have ACL rules for channels, which came with Redis 6.2. So does the user of
/// the backend `redis-acl`.
const WITH_CHANNEL_RULES: &[&str] = &[
    "connect::denied_select_error_names_permission",
    "connect::maxclients_error_names_setting",
    "connect::url_password_is_percent_decoded_and_used",
    "connect_lazy::calls_fail_until_password_is_accepted",
    "credentials::",
    "leaders_and_schedules::standby_keeps_campaigning_while_logins_are_refused",
    "lost_notifications::silent_subscription_is_replaced_with_permissions_from_guide",
    "outages::enqueue_is_unavailable_without_access_to_queue_keys",
    "permissions::",
    "reconnect::release_wakes_waiter_after_command_connection_is_killed",
    "tls::user_password_and_database_work_over_tls",
];

/// Each server's name, its source, and the tests to skip on it.
const SERVERS: [(&str, Source, &[&str]); 11] = [
    ("valkey-9.1", Source::CondaForge("valkey-server=9.1.0"), &[]),
    ("valkey-8.1", Source::Debian(&["trixie"], "valkey-server"), &[]),
    (
        "valkey-8.0",
        Source::Debian(&["bookworm", "bookworm-backports"], "valkey-server"),
        &[],
    ),
    ("redis-8.8", Source::CondaForge("redis-server=8.8.0"), &[]),
    ("redis-8.6", Source::CondaForge("redis-server=8.6.2"), &[]),
    ("redis-7.2", Source::CondaForge("redis-server=7.2.11"), &[]),
    ("redis-7.0", Source::Debian(&["bookworm"], "redis-server"), &[]),
    ("redis-6.2", Source::CondaForge("redis-server=6.2.6"), BEFORE_REDIS_7),
    // This is the oldest Redis that Debian or conda-forge still has.
    (
        "redis-6.0",
        Source::Debian(&["bullseye"], "redis-server"),
        BEFORE_REDIS_7,
    ),
    ("postgres-18", Source::CondaForge("postgresql=18.6"), &[]),
    ("postgres-14", Source::CondaForge("postgresql=14.23"), &[]),
];

/// The valid values of `--server`.
pub(crate) fn names() -> [&'static str; SERVERS.len()] {
    SERVERS.map(|(name, ..)| name)
}

/// Downloads this server, unless an earlier run has.
///
/// # Errors
/// When the registry no longer has this version, or its client is not installed.
pub(crate) fn provide(shell: &Shell, name: &str) -> Result<Installed> {
    let Some((_, source, lacks)) = SERVERS.iter().find(|(known, ..)| *known == name) else {
        bail!("there is no server `{name}`; there are: {}", names().join(", "));
    };
    let (product, version) = name.split_once('-').context("a name is PRODUCT-VERSION")?;
    let folder = shell.target().join("servers").join(name);
    let program = folder.join(match (source, product) {
        (Source::Debian(..), _) => "start".to_owned(),
        (Source::CondaForge(_), "postgres") => "bin/postgres".to_owned(),
        (Source::CondaForge(_), _) => format!("bin/{product}-server"),
    });
    if !shell.succeeds(shell.command(&program).arg("--version")) {
        fetch(shell, source, &folder, &program).with_context(|| format!("cannot fetch {name}"))?;
    }
    let found = shell.read(shell.command(&program).arg("--version"))?;
    print!("{found}");
    ensure!(
        found.contains(&format!("{version}.")),
        "that is not {name}: correct its source in xtask/src/servers.rs, and delete {}",
        folder.display()
    );
    // PostgreSQL refuses to run as root, so the harness starts it as `nobody`.
    if product == "postgres" && fs::metadata(&folder)?.uid() == 0 {
        ensure!(
            shell.succeeds(shell.command(&program).arg("--version").current_dir("/").uid(65_534)),
            "the user `nobody` cannot run {}: set CARGO_TARGET_DIR to a folder that everybody can read",
            program.display()
        );
    }
    let (kind, path) = match product {
        "postgres" => (Kind::Postgres, folder.join("bin")),
        _ => (Kind::Redis, program),
    };
    let (backends, lacks) = match kind {
        Kind::Postgres => ("postgres", lacks.to_vec()),
        Kind::Redis if name == "redis-6.0" => ("redis", [lacks, WITH_CHANNEL_RULES].concat()),
        Kind::Redis => ("redis,redis-acl", lacks.to_vec()),
    };
    Ok(Installed {
        kind,
        path,
        lacks,
        backends,
    })
}

fn fetch(shell: &Shell, source: &Source, folder: &Path, program: &Path) -> Result<()> {
    match source {
        Source::CondaForge(package) => from_conda_forge(shell, &[package], folder),
        Source::Debian(releases, package) => {
            remove_earlier_attempt(folder)?;
            unpack_debian(shell, releases, package, folder)?;
            write_start(shell, folder, &format!("usr/bin/{package}"), program)
        }
    }
}

/// Installs packages into `folder`, in place of what is there.
///
/// # Errors
/// When this machine has no client for conda-forge, or the installation fails.
pub(crate) fn from_conda_forge(shell: &Shell, packages: &[&str], folder: &Path) -> Result<()> {
    remove_earlier_attempt(folder)?;
    let client = ["micromamba", "mamba", "conda"].into_iter().find_map(find_program);
    let client = client.context("it comes from conda-forge: put micromamba, mamba or conda on the PATH")?;
    let mut create = shell.command(client);
    create.args(["create", "--yes", "--quiet", "--override-channels"]);
    shell.run(
        create
            .args(["--channel", "conda-forge", "--prefix"])
            .arg(folder)
            .args(packages),
    )
}

pub(crate) fn remove_earlier_attempt(folder: &Path) -> Result<()> {
    if folder.exists() {
        fs::remove_dir_all(folder)?;
    }
    Ok(())
}

/// Downloads and unpacks a package with all its dependencies, using a private apt state.
fn unpack_debian(shell: &Shell, releases: &[&str], package: &str, folder: &Path) -> Result<()> {
    let apt = folder.join("apt");
    fs::create_dir_all(apt.join("state/lists/partial"))?;
    fs::create_dir_all(apt.join("cache/archives/partial"))?;
    let mirror = mirror(shell)?;
    let line = |release: &&str| {
        format!("deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] {mirror} {release} main\n")
    };
    fs::write(apt.join("sources.list"), releases.iter().map(line).collect::<String>())?;
    let apt_get = |arguments: &[&str]| {
        let mut command = shell.command("apt-get");
        for (option, path) in [
            ("Dir::Etc::SourceList", apt.join("sources.list")),
            ("Dir::Etc::SourceParts", "/dev/null".into()),
            ("Dir::State", apt.join("state")),
            ("Dir::State::status", "/dev/null".into()),
            ("Dir::Cache", apt.join("cache")),
        ] {
            command.arg("-o").arg(format!("{option}={}", path.display()));
        }
        command.args(["-q", "-y"]).args(arguments);
        command
    };
    shell.run(&mut apt_get(&["update"]))?;
    shell.run(&mut apt_get(&[
        "install",
        "--download-only",
        "--no-install-recommends",
        package,
    ]))?;
    for file in with_ending(&apt.join("cache/archives"), "deb")? {
        shell.run(shell.command("dpkg-deb").arg("--extract").arg(file).arg(folder))?;
    }
    // Delete apt's package lists, which are ten times as large as the server.
    Ok(fs::remove_dir_all(apt)?)
}

/// Returns the URL of this machine's Debian mirror.
fn mirror(shell: &Shell) -> Result<String> {
    let mut ask = shell.command("apt-get");
    ask.args(["indextargets", "--format", "$(REPO_URI)", "Created-By: Packages"]);
    let sources = shell.read(&mut ask)?;
    let mirror = sources
        .lines()
        .find(|source| source.trim_end_matches('/').ends_with("/debian"));
    Ok(mirror.context("apt knows no mirror of Debian")?.to_owned())
}

/// Writes a script that starts `program`, with the unpacked libraries if there are any.
fn write_start(shell: &Shell, folder: &Path, program: &str, start: &Path) -> Result<()> {
    let program = folder.join(program);
    let mut words = vec![program.display().to_string()];
    // In Debian 11, the link in `lib64` leads out of the folder, to a file that only that release has.
    let loader = ["usr/lib64", "lib64", "lib/x86_64-linux-gnu"]
        .map(|at| folder.join(at).join("ld-linux-x86-64.so.2"))
        .into_iter()
        .find(|loader| loader.exists());
    if let Some(loader) = loader {
        let libraries =
            ["usr/lib/x86_64-linux-gnu", "lib/x86_64-linux-gnu"].map(|at| folder.join(at).display().to_string());
        words = vec![
            loader.display().to_string(),
            "--library-path".to_owned(),
            libraries.join(":"),
            program.display().to_string(),
        ];
    }
    let command: String = words.iter().map(|word| format!("'{word}' ")).collect();
    // The Redis of Debian 11 loads cjson as a module of Lua.
    let modules = folder.join("usr/lib/x86_64-linux-gnu/lua/5.1/?.so");
    let export = format!("export LUA_CPATH='{};;'", modules.display());
    fs::write(start, format!("#!/bin/sh\n{export}\nexec {command}\"$@\"\n"))?;
    shell.run(shell.command("chmod").arg("+x").arg(start))
}

fn with_ending(folder: &Path, ending: &str) -> Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        if path.extension().is_some_and(|found| found == ending) {
            files.push(path);
        }
    }
    Ok(files)
}
