//! Follows the `cargo add` lines of the documents in new projects, as a user would today.
//!
//! `cargo update` never crosses a major version, so only a new project shows that an application's
//! crate has left ours behind.

use std::fs;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use tempfile::TempDir;

use crate::shell::Shell;
use crate::{etcd, kubernetes};

/// The pages whose first install lines are followed by code that needs nothing else.
const PROGRAMS: [&str; 8] = [
    "lock-runtime/src/guide/getting_started.md",
    "lock-runtime/src/guide/web_services.md",
    "lock-runtime/src/guide/protecting_data.md",
    "lock-runtime/src/guide/leaders.md",
    "lock-runtime/src/guide/production.md",
    "extras/lock-mysql/README.md",
    "extras/lock-etcd/README.md",
    KUBERNETES,
];
const KUBERNETES: &str = "extras/lock-kubernetes/README.md";

/// The pages whose second install lines replace some of the first for an application with AWS-LC.
const WITH_AWS_LC: [&str; 4] = [
    "lock-runtime/src/guide/protecting_data.md",
    "lock-runtime/src/guide/postgres.md",
    "extras/lock-mysql/README.md",
    KUBERNETES,
];

/// The crates whose types or global state we share with the application.
const SHARED: &str =
    "actix-web axum-core etcd-client http-body metrics rustls serde sqlx tokio tonic tower-layer tower-service tracing";

/// # Errors
/// When a line fails, its program does not compile, or a crate has a version that we do not support.
pub(crate) fn check(shell: &Shell) -> Result<()> {
    newest_releases_are_shared(shell)?;
    aws_lc_lines_add_no_ring(shell)?;
    oldest_sqlx_has_features_of_mysql(shell)?;
    etcd::provide_protoc(shell)?;
    for path in PROGRAMS {
        let (page, project) = (Page::read(shell, path)?, Project::new(shell)?);
        project.run(&without_versions(page.install_lines(0)?))?;
        fs::write(
            project.folder.path().join("src/lib.rs"),
            format!("#![allow(unused)]\n{}", page.program()?),
        )?;
        let checked = project.run("cargo check --quiet --all-targets");
        checked.with_context(|| format!("{path} does not work with the newest releases"))?;
    }
    Ok(())
}

/// Elects a leader on a real API server, with the example controller and each supported kube.
///
/// # Errors
/// When the example does not build, or its test fails.
pub(crate) fn with_each_kube(shell: &Shell) -> Result<()> {
    let (servers, page) = (kubernetes::provide(shell)?, Page::read(shell, KUBERNETES)?);
    for versions in [
        "kube@3.1 k8s-openapi@0.27",
        "kube@4 k8s-openapi@0.28",
        "kube@5 k8s-openapi@0.29",
    ] {
        let project = Project::new(shell)?;
        project.run(page.install_lines(0)?)?;
        project.run(&format!(
            r#"cargo add {versions} tokio tracing-subscriber --features tokio/signal
            cp "$clone/extras/lock-kubernetes/examples/controller.rs" src/main.rs
            cargo build --quiet"#
        ))?;
        project.has_one_version_of("kube")?;
        let mut test = shell.cargo(["test", "--package", kubernetes::PACKAGE, "--test=cluster"]);
        test.arg("example_controller_elects_leader")
            .env("KUBERNETES_BIN", &servers);
        let printed = shell.read(test.env("LOCK_TESTS_CONTROLLER", shell.target().join("install-lines/debug/shop")))?;
        ensure!(
            printed.contains(" 1 passed"),
            "the test of the example did not run:\n{printed}"
        );
    }
    Ok(())
}

fn newest_releases_are_shared(shell: &Shell) -> Result<()> {
    let project = Project::new(shell)?;
    project.run(&format!(
        r#"cargo add --path "$clone/lock-runtime" --features actix-web,axum,metrics-0_25,sqlx,tonic
        for store in etcd kubernetes mysql; do cargo add --path "$clone/extras/lock-$store"; done
        cargo add --ignore-rust-version axum metrics-exporter-prometheus {SHARED}"#
    ))?;
    SHARED.split(' ').try_for_each(|name| project.has_one_version_of(name))
}

fn aws_lc_lines_add_no_ring(shell: &Shell) -> Result<()> {
    for path in WITH_AWS_LC {
        let project = Project::new(shell)?;
        project.run(Page::read(shell, path)?.install_lines(1)?)?;
        let tree = shell.read(&mut project.script("cargo tree --edges normal --prefix none"))?;
        ensure!(
            tree.contains("\naws-lc-rs v") && !tree.contains("\nring v"),
            "the lines for AWS-LC in {path} do not make it the only crypto provider"
        );
    }
    Ok(())
}

fn oldest_sqlx_has_features_of_mysql(shell: &Shell) -> Result<()> {
    let manifest = fs::read_to_string(shell.root().join("extras/lock-mysql/Cargo.toml"))?;
    let bound = manifest
        .lines()
        .find_map(|line| line.strip_prefix("sqlx = { version = ")?.split('"').nth(1));
    let bound = bound.context("lock-mysql names no version of sqlx")?;
    Project::new(shell)?.run(&format!(
        r#"cargo add sqlx@={bound}
        cargo add --path "$clone/extras/lock-mysql" --features tls-aws-lc-rs
        cargo generate-lockfile"#
    ))
}

/// Turns each `cargo add axum@0.8` into `cargo add axum`, which takes the newest release.
fn without_versions(lines: &str) -> String {
    let mut parts = lines.split('@');
    let first = parts.next().unwrap_or_default().to_owned();
    parts.fold(first, |text, part| {
        text + part.trim_start_matches(|char: char| !char.is_whitespace())
    })
}

struct Page {
    path: &'static str,
    text: String,
}

impl Page {
    fn read(shell: &Shell, path: &'static str) -> Result<Self> {
        let text = fs::read_to_string(shell.root().join(path)).with_context(|| format!("cannot read {path}"))?;
        Ok(Self { path, text })
    }

    /// Returns the language and the code of each block.
    fn blocks(&self) -> impl Iterator<Item = (&str, &str)> {
        self.text
            .split("```")
            .skip(1)
            .step_by(2)
            .filter_map(|block| block.split_once('\n'))
    }

    fn install_lines(&self, index: usize) -> Result<&str> {
        let block = self
            .blocks()
            .filter(|(_, code)| code.starts_with("cargo add"))
            .nth(index);
        Ok(block
            .with_context(|| format!("{} lacks its install lines", self.path))?
            .1)
    }

    fn program(&self) -> Result<&str> {
        let block = self.blocks().find(|(language, _)| language.starts_with("rust"));
        Ok(block.with_context(|| format!("{} has no Rust code", self.path))?.1)
    }
}

/// A new Cargo project outside the repository.
struct Project<'a> {
    shell: &'a Shell,
    folder: TempDir,
}

impl<'a> Project<'a> {
    fn new(shell: &'a Shell) -> Result<Self> {
        let project = Self {
            shell,
            folder: tempfile::tempdir()?,
        };
        project.run("cargo init --lib --name shop --vcs none")?;
        Ok(project)
    }

    fn script(&self, lines: &str) -> Command {
        let mut command = self.shell.command("sh");
        command.args(["-ec", lines]).current_dir(&self.folder);
        command.env("clone", self.shell.root()).env("CARGO_TERM_QUIET", "true");
        command.env("CARGO_TARGET_DIR", self.shell.target().join("install-lines"));
        command.env("CARGO_PROFILE_DEV_DEBUG", "false");
        // A user does not have our `.cargo/config.toml`.
        command.env_remove("K8S_OPENAPI_ENABLED_VERSION");
        command
    }

    fn run(&self, lines: &str) -> Result<()> {
        self.shell.run(&mut self.script(lines))
    }

    fn has_one_version_of(&self, name: &str) -> Result<()> {
        // With two versions, Cargo refuses the name as ambiguous.
        let found = self.run(&format!("cargo tree --depth 0 --invert {name}"));
        found.with_context(|| format!("we need another version of {name} than the application has"))
    }
}
