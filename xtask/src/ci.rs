//! `cargo xtask ci`: all checks that must pass before a change is merged.

use std::time::{Duration, Instant};
use std::{fs, panic, thread};

use anyhow::{Context, Result, ensure};

use crate::shell::Shell;
use crate::{
    accounts, bench, changes, dependencies, etcd, fault_runs, install_lines, kubernetes, mysql, packages, readme,
    release, servers, test,
};

/// The minimum supported Rust version.
const OLDEST: &str = env!("CARGO_PKG_RUST_VERSION");

/// Which steps are run.
#[derive(clap::Args)]
pub(crate) struct Flags {
    /// Also run the slow steps that rarely fail, as before a release
    #[arg(long)]
    thorough: bool,
    /// Run only the steps with this prefix, such as `newest` or `publish`
    #[arg(long, value_name = "STEP", conflicts_with = "thorough")]
    only: Option<String>,
}

/// When a step runs. With `--thorough`, all do.
#[derive(Clone, Copy)]
enum When {
    Always,
    /// A file that matches one of these git pathspecs has changed.
    Changed(&'static [&'static str]),
    Thorough,
}

type Step = (&'static str, When, fn(&Shell) -> Result<()>);

/// The manifests that the steps in [`dependencies`] build.
const MANIFESTS: &[&str] = &["Cargo.toml", "lock-*/Cargo.toml", "tests/consumers/*/Cargo.toml"];

/// The simulation, and the code that decides which requests Redis gets.
const SIMULATED: &[&str] = &[
    "tests/sim",
    "lock-runtime/src/acquire",
    "lock-runtime/src/background",
    "lock-runtime/src/lease",
    "lock-runtime/src/backend/redis",
    "lock-runtime/src/backend/cleanup.rs",
    "lock-runtime/src/backend/release_retries.rs",
];

/// The tests that run on each server, and all that they use on PostgreSQL.
const ON_POSTGRES: &[&str] = &[
    "Cargo.lock",
    "lock-macros/src",
    "lock-runtime/src",
    ":!lock-runtime/src/backend/redis",
    ":!lock-runtime/src/guide",
    "tests/macros",
    "tests/postgres-server",
    "tests/src",
    "tests/tests/contention",
    "tests/tests/faults",
    "tests/tests/jobs",
    "tests/tests/random_programs",
];

/// The payment service, its clients, and the library code that it uses.
const PAYMENTS: &[&str] = &[
    "Cargo.toml",
    "lock-macros/Cargo.toml",
    "examples/accounts",
    "tests/chaos/src/payments.rs",
    "lock-runtime/Cargo.toml",
    "lock-runtime/src",
    "lock-macros/src",
    "tests/postgres-server",
    "tests/src",
];

/// The code that decides which statements a load balancer sees, and its test.
const PGPOOL: &[&str] = &[
    "examples/accounts/tests/pgpool.rs",
    "lock-runtime/src/backend/postgres",
    "lock-runtime/src/jobs/enqueue/prepared_job.rs",
    "lock-runtime/src/transaction",
];

/// `lock-kubernetes`, the code that it runs on, and its test server.
const KUBERNETES: &[&str] = &[
    "lock-kubernetes",
    "lock-runtime/src/store",
    "lock-runtime/src/backend/lock_store",
    "tests/src/kubernetes.rs",
    "tests/src/contest.rs",
    "xtask/src/kubernetes.rs",
];

/// `lock-etcd`, the code that it runs on, and its test cluster.
const ETCD: &[&str] = &[
    "lock-etcd",
    "lock-runtime/src/store",
    "lock-runtime/src/backend/lock_store",
    "tests/src/etcd.rs",
    "tests/src/contest.rs",
    "xtask/src/etcd.rs",
];

/// `lock-mysql`, the code that it runs on, and its test server.
const MYSQL: &[&str] = &[
    "lock-mysql",
    "lock-cli/src/mysql.rs",
    "lock-cli/src/server.rs",
    "lock-cli/tests/mysql.rs",
    "lock-runtime/src/store",
    "lock-runtime/src/backend/lock_store",
    "tests/src/mysql.*",
    "tests/src/contest.rs",
    "xtask/src/mysql.rs",
];

/// The packages that no step builds each time, and all that they use or include.
const OTHER_PACKAGES: &[&str] = &[
    "Cargo.*",
    "lock-*",
    "examples",
    "tests/Cargo.toml",
    "tests/bench",
    "tests/fuzz",
    "tests/macros",
    "tests/postgres-server",
    "tests/src",
    "tests/tests/behaviour",
    ":!*.md",
];

/// The steps that run alongside the tests. They have their own target directories, and do not
/// depend on timing.
const BACKGROUND: [&str; 3] = ["newest dependencies", "oldest dependencies", "simulation"];

/// All steps. Those that fail fastest come first.
const STEPS: &[Step] = &[
    ("format", When::Always, format),
    ("clippy", When::Always, clippy),
    ("without features", When::Always, |shell| clippy_with(shell, "")),
    ("PostgreSQL alone", When::Always, postgres_alone),
    ("documentation", When::Always, documentation),
    ("test", When::Always, |shell| test::run(shell, test::WORKSPACE)),
    ("other suites", When::Always, test::other_suites),
    ("interop", When::Always, test::interop),
    ("compile-fail", When::Always, test::compile_fail),
    ("warnings", When::Always, test::warnings),
    (
        "coverage",
        When::Changed(&["lock-macros", "tests/ui/tools"]),
        test::coverage,
    ),
    ("plain cargo", When::Always, test::plain_cargo),
    ("other packages", When::Changed(OTHER_PACKAGES), other_packages),
    (
        "faults on PostgreSQL",
        When::Changed(ON_POSTGRES),
        test::faults_on_postgres,
    ),
    ("newest dependencies", When::Changed(MANIFESTS), dependencies::newest),
    ("oldest dependencies", When::Changed(MANIFESTS), dependencies::oldest),
    ("models", When::Changed(&["tests/models"]), models),
    ("simulation", When::Changed(SIMULATED), simulation),
    ("accounts", When::Changed(PAYMENTS), accounts::test),
    ("payments", When::Changed(PAYMENTS), |shell| {
        fault_runs::payments(shell, 300)
    }),
    ("pgpool", When::Changed(PGPOOL), accounts::behind_pgpool),
    ("kubernetes", When::Changed(KUBERNETES), kubernetes::check),
    ("etcd", When::Changed(ETCD), etcd::check),
    ("mysql", When::Changed(MYSQL), mysql::check),
    ("feature sets", When::Thorough, feature_sets),
    ("seeds of all tests", When::Thorough, simulation_tests),
    ("soak", When::Thorough, soak),
    ("pgbouncer", When::Thorough, test::behind_pgbouncer),
    ("aws-lc", When::Thorough, test::with_aws_lc),
    ("lints of accounts", When::Thorough, accounts::lint),
    ("clients", When::Thorough, accounts::other_clients),
    ("sqlx versions", When::Thorough, accounts::with_each_sqlx),
    ("kube versions", When::Thorough, install_lines::with_each_kube),
    ("install lines", When::Thorough, install_lines::check),
    ("oldest frameworks", When::Thorough, dependencies::oldest_frameworks),
    ("bench", When::Thorough, bench::check),
    ("readme", When::Thorough, readme::check),
    ("links in programs", When::Thorough, programs_documentation),
    ("publish", When::Thorough, release::dry_run),
    ("docs.rs", When::Thorough, release::docs_rs),
    ("oldest toolchain", When::Thorough, oldest_toolchain),
];

impl Flags {
    fn steps(&self, shell: &Shell) -> Result<Vec<Step>> {
        let mut steps = Vec::from(STEPS);
        if let Some(prefix) = &self.only {
            steps.retain(|(name, ..)| name.starts_with(prefix));
            let names: Vec<_> = STEPS.iter().map(|(name, ..)| *name).collect();
            let names = names.join(", ");
            ensure!(!steps.is_empty(), "there is no step `{prefix}`; there are: {names}");
        } else if !self.thorough {
            let base = changes::base(shell);
            steps.retain(|(name, when, _)| match when {
                When::Changed(files) if !changes::touches(shell, &base, files) => {
                    println!("{name}: skipped, no change since {base} in {}", files.join(", "));
                    false
                }
                When::Always | When::Changed(_) => true,
                When::Thorough => false,
            });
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
    let (background, foreground): (Vec<_>, Vec<_>) = steps
        .into_iter()
        .partition(|(name, ..)| flags.only.is_none() && BACKGROUND.contains(name));
    fs::create_dir_all(shell.target()).context("cannot make the target directory")?;
    let log = shell.target().join("ci-background.log");
    let background_shell = shell.in_background(&log)?;
    let (mut report, background_report) = thread::scope(|scope| {
        let background = scope.spawn(|| run_steps(&background_shell, &background));
        (run_steps(shell, &foreground), background.join())
    });
    report.extend(background_report.unwrap_or_else(|payload| panic::resume_unwind(payload)));
    let output = fs::read(&log).with_context(|| format!("cannot read {}", log.display()))?;
    print!("{}", String::from_utf8_lossy(&output));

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
    if flags.only.is_none() {
        changes::record_pass(shell)?;
    }
    Ok(())
}

fn run_steps(shell: &Shell, steps: &[Step]) -> Vec<(&'static str, Duration, Result<()>)> {
    let run_step = |(name, _, step): &Step| {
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
        .context("`cargo fmt` in lock-etcd puts it right")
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
        "--",
        "-D",
        "warnings",
    ];
    shell.run(&mut shell.cargo(arguments))
}

/// Runs clippy and rustdoc for a package that the other steps leave out.
///
/// # Errors
/// When either reports a warning.
pub(crate) fn lint_package(shell: &Shell, package: &str) -> Result<()> {
    let mut clippy = shell.cargo(["clippy", "--package", package, "--all-targets"]);
    shell.run(clippy.args(["--test=*", "--", "-D", "warnings"]))?;
    let mut doc = shell.cargo(["doc", "--package", package, "--no-deps", "--lib", "--examples"]);
    shell.run(doc.env("RUSTDOCFLAGS", "-D warnings"))
}

/// Checks that the stores' tests and the separate workspaces compile. `accounts` has its own step.
fn other_packages(shell: &Shell) -> Result<()> {
    etcd::provide_protoc(shell)?;
    for (folder, arguments) in [
        (
            ".",
            "check --package=lock-kubernetes --package=lock-mysql --examples --test=*",
        ),
        ("lock-etcd", "check --locked --test=*"),
        ("tests/bench", "check --locked --all-targets"),
        ("tests/fuzz", "check"),
    ] {
        // A check links nothing, so libFuzzer need not be built.
        shell.run(
            shell
                .cargo_in(folder, arguments)
                .env("CUSTOM_LIBFUZZER_PATH", "/not/built/libfuzzer.a"),
        )?;
    }
    Ok(())
}

/// Checks combinations of features that the other steps do not build.
fn feature_sets(shell: &Shell) -> Result<()> {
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

fn postgres_alone(shell: &Shell) -> Result<()> {
    clippy_with(shell, "macros,postgres")?;
    clippy_with(shell, "macros,postgres,queue")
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

fn models(shell: &Shell) -> Result<()> {
    shell.run(&mut shell.cargo(["test", "--package", "lock-models"]))
}

/// Runs the simulation's binary. Its tests have dependencies that would double the build time.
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
        "--manifest-path=lock-etcd/Cargo.toml",
    ] {
        let mut command = shell.command(toolchain.join("bin/cargo"));
        command.arg("check").args(packages.split(' '));
        // Use a separate target directory, so that the two compilers do not invalidate each other's output.
        command.env("CARGO_TARGET_DIR", shell.target().join("oldest"));
        shell.run(command.env("RUSTC", toolchain.join("bin/rustc")).env_remove("CARGO"))?;
    }
    Ok(())
}
