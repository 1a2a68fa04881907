//! `cargo xtask ci`: the checks before each merge, and the slower ones of each night.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use crate::shell::Shell;
use crate::{
    bench, changes, compatibility, dependencies, etcd, fault_runs, install_lines, integrations, kubernetes, lua, mysql,
    packages, readme, release, safeguards, servers, test,
};

/// The minimum supported Rust version.
const OLDEST: &str = env!("CARGO_PKG_RUST_VERSION");

/// Which steps are run.
#[derive(clap::Args)]
pub(crate) struct Flags {
    /// Run the steps of each night instead of those of each merge. They take hours
    #[arg(long)]
    nightly: bool,
    /// Run only the steps with this prefix, such as `newest` or `publish`
    #[arg(long, value_name = "STEP")]
    only: Option<String>,
    /// Print the names of the steps instead of running them
    #[arg(long)]
    list: bool,
}

type Step = (&'static str, fn(&Shell) -> Result<()>);

/// The steps of each merge, which must fit into 20 minutes on two cores. Those that fail fastest
/// come first.
const EACH_MERGE: &[Step] = &[
    ("format", format),
    ("luacheck", lua::check),
    ("clippy", clippy),
    ("clippy as a user", |shell| clippy_with(shell, "macros,postgres,queue")),
    // The README's `cargo xtask test`.
    ("test", test::run),
    ("other suites", test::other_suites),
    ("compile-fail", test::compile_fail),
];

/// These run each night, and also for a merge that changes one of their folders.
const IF_CHANGED: &[(Step, &[&str])] = &[
    (
        ("documentation", documentation),
        &[
            "lock-runtime/README.md",
            "lock-runtime/src/guide",
            "lock-runtime/src/lib.rs",
        ],
    ),
    (("integrations", integrations::test), integrations::TESTED),
    (
        ("command line", test::cli),
        &["extras/lock-cli", "lock-runtime/src/admin.rs"],
    ),
    (("kubernetes", kubernetes::check), &["extras/lock-kubernetes"]),
    (("etcd", etcd::check), &["extras/lock-etcd"]),
    (("mysql", mysql::check), &["extras/lock-mysql"]),
];

/// Each of these is a job of its own, so none may rely on an earlier step.
const EACH_NIGHT: &[Step] = &[
    ("all suites", test::all_suites),
    ("interop", test::interop),
    ("warnings", test::warnings),
    ("coverage", test::coverage),
    ("plain cargo", test::plain_cargo),
    ("fuzz targets", fuzz_targets),
    ("feature sets", feature_sets),
    ("lints of integrations", integrations::lint),
    ("links in programs", programs_documentation),
    ("simulation", simulation),
    ("seeds of all tests", simulation_tests),
    ("chaos", test::short_chaos),
    ("soak", soak),
    ("payments", |shell| fault_runs::payments(shell, 300)),
    ("pgpool", integrations::behind_pgpool),
    ("pgbouncer", test::behind_pgbouncer),
    ("another schema", test::in_another_schema),
    ("smallest ACL", test::with_smallest_acl),
    ("server valkey-9.1", |shell| test::run_on(shell, "valkey-9.1")),
    ("server redis-8.8", |shell| test::run_on(shell, "redis-8.8")),
    ("server redis-6.0", |shell| test::run_on(shell, "redis-6.0")),
    ("server postgres-14", |shell| test::run_on(shell, "postgres-14")),
    ("server postgres-18", |shell| test::run_on(shell, "postgres-18")),
    ("aws-lc", test::with_aws_lc),
    ("clients", integrations::other_clients),
    ("sqlx versions", integrations::with_each_sqlx),
    ("kube versions", install_lines::with_each_kube),
    ("install lines", install_lines::check),
    ("newest dependencies", dependencies::newest),
    ("oldest dependencies", dependencies::oldest),
    ("oldest frameworks", dependencies::oldest_frameworks),
    ("oldest toolchain", oldest_toolchain),
    ("bench", bench::check),
    ("readme", readme::check),
    ("stored data", compatibility::stored_data),
    ("public API", compatibility::public_api),
    ("publish", release::dry_run),
    ("docs.rs", release::docs_rs),
    ("safeguards", |shell| safeguards::run(shell, None)),
];

impl Flags {
    fn steps(&self, shell: &Shell) -> Result<Vec<Step>> {
        let if_changed = &Vec::from_iter(IF_CHANGED.iter().map(|(step, _)| *step))[..];
        if let Some(prefix) = &self.only {
            let each_merge = if self.nightly { &[] } else { EACH_MERGE };
            let mut steps = [each_merge, if_changed, EACH_NIGHT].concat();
            let names = Vec::from_iter(steps.iter().map(|(name, _)| *name)).join(", ");
            steps.retain(|(name, _)| name.starts_with(prefix));
            ensure!(!steps.is_empty(), "there is no step `{prefix}`; there are: {names}");
            return Ok(steps);
        }
        if self.nightly {
            return Ok([if_changed, EACH_NIGHT].concat());
        }
        let (mut steps, base) = (EACH_MERGE.to_vec(), changes::base(shell));
        for (step @ (name, _), folders) in IF_CHANGED {
            if folders.iter().any(|folder| changes::touches(shell, &base, folder)) {
                steps.push(*step);
            } else {
                eprintln!("{name}: skipped, because its code has not changed since {base}");
            }
        }
        Ok(steps)
    }
}

/// Runs the selected steps, even after one fails, and prints a summary.
///
/// # Errors
/// When a step fails, or `--only` matches no step.
pub(crate) fn run(shell: &Shell, flags: &Flags) -> Result<()> {
    let steps = flags.steps(shell)?;
    if flags.list {
        steps.iter().for_each(|(name, _)| println!("{name}"));
        return Ok(());
    }
    let report = run_steps(shell, &steps);
    println!();
    for (name, took, result) in &report {
        println!("{}", line(name, *took, result));
    }
    let failed: Vec<_> = report
        .iter()
        .filter(|(_, _, result)| result.is_err())
        .map(|(name, ..)| *name)
        .collect();
    ensure!(failed.is_empty(), "failed: {}", failed.join(", "));
    if flags.only.is_none() && !flags.nightly {
        changes::record_pass(shell)?;
    }
    Ok(())
}

fn run_steps(shell: &Shell, steps: &[Step]) -> Vec<(&'static str, Duration, Result<()>)> {
    let run_step = |(name, step): &Step| {
        let start = Instant::now();
        let result = step(shell);
        if let Err(error) = &result {
            eprintln!("{name}: {error:#}");
        }
        (*name, start.elapsed(), result)
    };
    steps.iter().map(run_step).collect()
}

fn line(name: &str, took: Duration, result: &Result<()>) -> String {
    let took = took.as_secs();
    match result {
        Ok(()) => format!("{name:<24} ok      {took:>4} s"),
        Err(error) => format!("{name:<24} FAILED  {took:>4} s  {error:#}"),
    }
}

fn format(shell: &Shell) -> Result<()> {
    shell
        .run(&mut shell.cargo(["fmt", "--all", "--check"]))
        .context("`cargo fmt --all` puts it right")?;
    shell
        .run(&mut etcd::cargo(shell, "fmt --check"))
        .context("`cargo fmt` in extras/lock-etcd puts it right")
}

/// Runs clippy. `--locked` also checks that Cargo.lock matches the manifests.
fn clippy(shell: &Shell) -> Result<()> {
    let arguments = [
        "clippy",
        "--locked",
        "--workspace",
        "--exclude=lock-kubernetes",
        "--exclude=lock-mysql",
        "--all-targets",
        "--test=ui",
        "--test=tools",
        "--test=interop",
        "--test=short",
        "--",
        "-D",
        "warnings",
    ];
    shell.run(&mut shell.cargo(arguments))
}

/// Checks that the fuzz targets compile.
fn fuzz_targets(shell: &Shell) -> Result<()> {
    // A check links nothing, so libFuzzer need not be built.
    shell.run(
        shell
            .cargo_in("tests/tools/fuzz", "check")
            .env("CUSTOM_LIBFUZZER_PATH", "/not/built/libfuzzer.a"),
    )
}

/// Checks combinations of features that the other steps do not build.
fn feature_sets(shell: &Shell) -> Result<()> {
    clippy_with(shell, "")?;
    clippy_with(shell, "macros,postgres")?;
    clippy_with(shell, "macros,queue,tls-ring")?;
    clippy_with(shell, "macros,redis")?;
    clippy_with(shell, "redlock")?;
    clippy_with(shell, "serde")?;
    clippy_with(shell, "axum,actix-web,tonic")?;
    clippy_with(shell, "sqlx-0_8")?;
    clippy_with(shell, "cron,metrics-0_25,queue,sqlx,sqlx-0_8,tonic")?;
    clippy_with(shell, "metrics-0_24")?;
    shell.run(
        &mut shell.cargo("clippy --package lock-cli --features mysql --bins --test=mysql -- -D warnings".split(' ')),
    )?;
    shell.run(&mut shell.cargo(["test", "--package", "lock-runtime"]))?;
    shell.run(&mut shell.cargo("test --doc --package lock-runtime --features sqlx -- sqlx Tied".split(' ')))
}

fn clippy_with(shell: &Shell, features: &str) -> Result<()> {
    let mut command = shell.cargo(["clippy", "--package", "lock-runtime", "--no-default-features"]);
    shell.run(command.args(["--features", features, "--", "-D", "warnings"]))
}

/// Runs rustdoc. `--examples` selects the same features as clippy did, so the dependencies are reused.
fn documentation(shell: &Shell) -> Result<()> {
    let mut command = shell.cargo([
        "doc",
        "--workspace",
        "--exclude=lock-kubernetes",
        "--exclude=lock-mysql",
        "--no-deps",
    ]);
    command.args(["--lib", "--examples"]);
    shell.run(command.env("RUSTDOCFLAGS", "-D warnings"))
}

/// Checks the links in the documentation of the binaries.
fn programs_documentation(shell: &Shell) -> Result<()> {
    let mut command = shell.cargo(["doc", "--workspace", "--no-deps"]);
    shell.run(command.env("RUSTDOCFLAGS", "-D warnings"))
}

/// Runs more seeds than the simulation's tests do, in an optimized build.
fn simulation(shell: &Shell) -> Result<()> {
    fault_runs::simulation(shell, &["--seeds".into(), "300".into()])
}

/// Runs the simulation's tests with fifty times as many seeds.
fn simulation_tests(shell: &Shell) -> Result<()> {
    packages::missing(shell, packages::REDIS).provide(shell)?;
    let mut command = shell.cargo(["test", "--profile", "simulation", "--package", "lock-sim"]);
    shell.run(command.env("LOCK_SIM_THOROUGH", "1"))
}

/// Runs the soak test with five times as many jobs as its short run has.
fn soak(shell: &Shell) -> Result<()> {
    packages::missing(shell, packages::REDIS).provide(shell)?;
    // On a busy machine, any job can be late.
    let arguments = "run --package lock-chaos -- soak --calls 20000 --keys 500 --max-lateness 1h";
    shell.run(&mut shell.cargo(arguments.split(' ')))
}

/// Builds with the minimum supported Rust version, which it installs from conda-forge.
fn oldest_toolchain(shell: &Shell) -> Result<()> {
    let toolchain = shell.target().join(format!("rust-{OLDEST}"));
    if !toolchain.join("bin/rustc").exists() {
        servers::from_conda_forge(shell, &[&format!("rust={OLDEST}")], &toolchain)?;
    }
    etcd::provide_protoc(shell)?;
    for packages in [
        "--workspace --exclude=lock-mysql",
        "--manifest-path=extras/lock-etcd/Cargo.toml",
    ] {
        let mut command = shell.command(toolchain.join("bin/cargo"));
        command.arg("check").args(packages.split(' '));
        // Use a separate target directory, so that the two compilers do not invalidate each other's output.
        command.env("CARGO_TARGET_DIR", shell.target().join("oldest"));
        shell.run(command.env("RUSTC", toolchain.join("bin/rustc")).env_remove("CARGO"))?;
    }
    Ok(())
}
