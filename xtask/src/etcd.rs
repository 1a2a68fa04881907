//! `cargo xtask etcd`: the tests of `lock-etcd`, on real clusters.

use std::fs;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};

use crate::packages;
use crate::shell::Shell;

/// Debian's packages for x86-64, each with its SHA-256 and the subfolder for its programs. They are
/// only unpacked, because the first two are for Debian 13. The etcd in Debian 12 and conda-forge
/// lacks the fix for stalled leaders.
const DEBIAN_PACKAGES: [(&str, &str, &str); 3] = [
    (
        "etcd-server_3.5.16-4",
        "0875921bb0d023f2af9b8e15cdfbe417a03e65731345fb832c40f9c2dd72967b",
        "",
    ),
    (
        "etcd-client_3.5.16-4",
        "7eb67e305ba2ce523a5a0b29bf88750ded3f724769c7111a83382b7909f9977b",
        "",
    ),
    (
        "etcd-server_3.4.23-4+b4",
        "3a9445d4560ad6de1c375756b2a17d97713df44cbd20a658c871fe108af7ef5d",
        "old",
    ),
];

const OWN_SERVERS: &str =
    "set ETCD_BIN to a folder with `etcd` and `etcdctl` 3.5.13 or newer, and an `old/etcd` before 3.4.31";

#[derive(Default, clap::Args)]
pub(crate) struct Flags {
    /// Run no tests: start a cluster of three, and print how to reach it
    #[arg(long)]
    serve: bool,
    /// Run only the chaos test, for this long
    #[arg(long, conflicts_with = "serve")]
    minutes: Option<u64>,
}

/// Installs `protoc` if it is missing. etcd-client needs it to build.
///
/// # Errors
/// When the installation fails.
pub(crate) fn provide_protoc(shell: &Shell) -> Result<()> {
    let missing = packages::missing(shell, packages::ETCD);
    println!("{}", missing.describe());
    missing.provide(shell)
}

/// Installs `protoc` and etcd if they are missing, and returns etcd's folder.
///
/// # Errors
/// When a download or the installation fails.
pub(crate) fn provide(shell: &Shell) -> Result<PathBuf> {
    provide_protoc(shell)?;
    if let Some(folder) = std::env::var_os("ETCD_BIN") {
        return Ok(folder.into());
    }
    let folder = shell.target().join("servers/etcd-3.5");
    // Written last, so that an interrupted installation is repeated.
    let installed = folder.join("installed");
    if installed.exists() {
        return Ok(folder);
    }
    ensure!(cfg!(all(target_os = "linux", target_arch = "x86_64")), "{OWN_SERVERS}");
    println!("unpacking etcd from Debian into {}", folder.display());
    for (package, checksum, subfolder) in DEBIAN_PACKAGES {
        let (file, programs) = (folder.join("package.deb"), folder.join(subfolder));
        fs::create_dir_all(&programs).with_context(|| format!("cannot make {}", programs.display()))?;
        let url = format!("http://deb.debian.org/debian/pool/main/e/etcd/{package}_amd64.deb");
        shell
            .run(shell.command("curl").args(["-fsSL", &url, "-o"]).arg(&file))
            .with_context(|| format!("Debian may have replaced this version; {OWN_SERVERS}"))?;
        let found = shell.read(shell.command("sha256sum").arg(&file))?;
        ensure!(found.starts_with(checksum), "{url} does not have the expected checksum");
        let unpack = r#"dpkg-deb --fsys-tarfile "$0" | tar -x -C "$1" --strip-components=3 ./usr/bin"#;
        shell.run(shell.command("sh").args(["-c", unpack]).arg(&file).arg(&programs))?;
    }
    fs::write(installed, "")?;
    Ok(folder)
}

/// # Errors
/// When a program is missing, or a test fails.
pub(crate) fn run(shell: &Shell, flags: &Flags) -> Result<()> {
    let programs = provide(shell)?;
    let cargo = |arguments| {
        let mut command = cargo(shell, arguments);
        command.env("ETCD_BIN", &programs);
        command
    };
    if flags.serve {
        let mut serve = cargo("run --quiet --package lock-tests --no-default-features --bin test-child etcd");
        return shell.run(serve.current_dir(shell.root()).stdin(Stdio::inherit()));
    }
    let mut chaos = cargo("test --locked --test chaos");
    if let Some(minutes) = flags.minutes {
        return shell.run(chaos.env("LOCK_TESTS_SECONDS", (minutes * 60).to_string()));
    }
    shell.run(&mut cargo("test --locked"))?;
    shell.run(&mut cargo(
        "test --locked --test=behaviour --test=cluster --test=quickstart -- --test-threads=4",
    ))?;
    shell.run(&mut chaos)
}

/// Lints and tests `lock-etcd` for `cargo xtask ci`.
///
/// # Errors
/// When clippy or rustdoc reports a warning, or a test fails.
pub(crate) fn check(shell: &Shell) -> Result<()> {
    provide(shell)?;
    shell.run(&mut cargo(
        shell,
        "clippy --locked --all-targets --test=* -- -D warnings",
    ))?;
    shell.run(cargo(shell, "doc --no-deps").env("RUSTDOCFLAGS", "-D warnings"))?;
    run(shell, &Flags::default())
}

/// Returns a cargo command in the workspace of `lock-etcd`.
pub(crate) fn cargo(shell: &Shell, arguments: &str) -> Command {
    shell.cargo_in("extras/lock-etcd", arguments)
}
