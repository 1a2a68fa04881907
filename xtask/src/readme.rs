//! Runs the README's commands as they are written, in a copy of the repository and in a new project
//! beside it.

use std::fs;
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use lock_test_postgres::PostgresServer;

use crate::packages;
use crate::shell::Shell;

/// Only these addresses are replaced, so that the commands never reach the user's own servers.
const REDIS_URL: &str = "redis://127.0.0.1:6379";
const POSTGRES_URL: &str = "postgres://user@host/database";

/// # Errors
/// When a command is not in the README, fails, or does not print what it should.
pub(crate) fn check(shell: &Shell) -> Result<()> {
    packages::missing(shell, &[packages::REDIS, packages::POSTGRES].concat()).provide(shell)?;
    let folder = tempfile::tempdir()?;
    let (clone, project) = (folder.path().join("clone"), folder.path().join("shop"));
    copy_repository(shell, &clone)?;
    let (redis, postgres) = (Redis::start(shell, folder.path())?, PostgresServer::start());
    let readme = fs::read_to_string(clone.join("README.md"))?;
    let readme = readme
        .replace(REDIS_URL, &redis.url)
        .replace(POSTGRES_URL, &postgres.url());
    let path = format!("{}:{}", folder.path().join("bin").display(), std::env::var("PATH")?);
    let expect = |place: &Path, script: &str, text: &str| {
        let mut command = shell.command("sh");
        command.args(["-ec", script]).current_dir(place).env_remove("LOCK_URL");
        command.env("CARGO_INSTALL_ROOT", folder.path()).env("PATH", &path);
        let printed = shell.read(command.env("CARGO_TARGET_DIR", shell.target().join("readme")))?;
        print!("{printed}");
        ensure!(printed.contains(text), "`{script}` did not print `{text}`");
        Ok(())
    };

    let two_commands = code(&readme, "sh\ncargo run --bin quickstart")?;
    expect(
        &clone,
        two_commands.lines().next().unwrap_or_default(),
        "in this process",
    )?;
    expect(&clone, code(&readme, "LOCK_URL=redis")?, "on the server")?;
    let on_postgres = code(&readme, "LOCK_URL=postgres")?;
    let without_feature = format!("! {} 2>&1", on_postgres.replace(" --features postgres", ""));
    expect(&clone, &without_feature, "add `--features postgres`")?;
    for example in ["nightly", "transfer", "projector"] {
        expect(
            &clone,
            code(&readme, &format!("cargo run --bin {example}"))?,
            "in this process",
        )?;
    }
    expect(&clone, on_postgres, "on the server")?;

    expect(&clone, code(&readme, "sh\nclone=")?, "")?;
    fs::write(project.join("src/main.rs"), code(&readme, "rust")?)?;
    expect(&project, "cargo run", "nobody else ships order 42 now")?;

    shell.run(shell.command("redis-cli").args([
        "-u",
        &redis.url,
        "SET",
        "lock:order:7",
        "token web-2",
        "EX",
        "3600",
    ]))?;
    // The README's last command runs a script of the user.
    fs::write(clone.join("import.sh"), "#!/bin/sh\n")?;
    expect(&clone, "chmod +x import.sh", "")?;
    expect(&clone, code(&readme, "sh\ncargo install")?, "order:7")
}

/// Returns the first code span or block that begins with `prefix`. For a block, `prefix` includes
/// the language tag, but the result does not.
pub(crate) fn code<'a>(readme: &'a str, prefix: &str) -> Result<&'a str> {
    let code = readme
        .split('`')
        .skip(1)
        .step_by(2)
        .find(|code| code.starts_with(prefix));
    let code = code.with_context(|| format!("README.md has no code that begins with {prefix:?}"))?;
    Ok(code.split_once('\n').map_or(code, |(_language, block)| block))
}

/// Copies the working tree, including changes that are not committed.
pub(crate) fn copy_repository(shell: &Shell, copy: &Path) -> Result<()> {
    let files =
        shell.read(
            shell
                .command("git")
                .args(["ls-files", "-z", "--cached", "--others", "--exclude-standard"]),
        )?;
    for file in files.split('\0').filter(|file| shell.root().join(file).is_file()) {
        let target = copy.join(file);
        fs::create_dir_all(target.parent().unwrap_or(copy))?;
        fs::copy(shell.root().join(file), target).with_context(|| format!("cannot copy {file}"))?;
    }
    Ok(())
}

/// A Redis server that stops when it is dropped. Using the one in `lock-tests` would make xtask
/// depend on the library.
struct Redis {
    process: Child,
    url: String,
}

impl Redis {
    fn start(shell: &Shell, folder: &Path) -> Result<Self> {
        let address = TcpListener::bind("127.0.0.1:0")?.local_addr()?;
        let mut command = shell.command("redis-server");
        command.args(["--bind", "127.0.0.1", "--port", &address.port().to_string()]);
        let redis = Self {
            process: command.current_dir(folder).stdout(Stdio::null()).spawn()?,
            url: format!("redis://{address}"),
        };
        let deadline = Instant::now() + Duration::from_secs(30);
        while TcpStream::connect(address).is_err() {
            ensure!(Instant::now() < deadline, "redis-server did not start");
            std::thread::sleep(Duration::from_millis(10));
        }
        Ok(redis)
    }
}

impl Drop for Redis {
    fn drop(&mut self) {
        if let Err(error) = self.process.kill().and_then(|()| self.process.wait()) {
            eprintln!("cannot end redis-server: {error}");
        }
    }
}
