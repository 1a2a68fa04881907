//! Checks the manifests: each dependency has a reason, and builds with our minimum Rust version.

use std::process::Command;

use serde_json::Value;

use crate::{assert_none, read, root};

#[test]
fn every_dependency_has_reason_above_it() {
    let mut findings = Vec::new();
    for (manifest, table) in [
        ("Cargo.toml", "[workspace.dependencies]"),
        ("extras/lock-etcd/Cargo.toml", "[dependencies]"),
    ] {
        let manifest = read(manifest);
        let (_, dependencies) = manifest.split_once(table).unwrap();
        let (dependencies, _) = dependencies.split_once("\n[").unwrap();
        assert!(dependencies.contains("\nlock-runtime = "), "{dependencies}");
        for (above, line) in dependencies.lines().zip(dependencies.lines().skip(1)) {
            if line.starts_with(char::is_alphabetic) && !above.starts_with("# ") {
                findings.push(line.to_owned());
            }
        }
    }
    assert_none("say in the line above what it is for", findings);
}

#[test]
fn members_take_their_dependencies_from_the_workspace() {
    let mut findings = Vec::new();
    for package in packages_of(".").iter().filter(|package| is_ours(package)) {
        let path = package["manifest_path"].as_str().unwrap();
        let manifest = std::fs::read_to_string(path).unwrap();
        let mut in_dependencies = false;
        for line in manifest.lines() {
            if line.starts_with('[') {
                in_dependencies = line.contains("dependencies");
            } else if in_dependencies && line.contains('=') && !declared_once(line) {
                findings.push(format!("{path}: {line}"));
            }
        }
    }
    assert_none("declare it once, in the root Cargo.toml", findings);
}

#[test]
fn no_dependency_needs_newer_rust_than_our_minimum() {
    let (packages, ours) = (packages(), ours());
    assert!(
        packages.len() > 50,
        "`cargo metadata` lists {} packages only",
        packages.len()
    );
    let newer = packages
        .iter()
        .filter(|package| needs(package) > ours && !follows_sqlx(package));
    let word = |package: &Value, name| package[name].as_str().unwrap().to_owned();
    let finding = |package: &Value| {
        ["name", "version", "rust_version"]
            .map(|name| word(package, name))
            .join(" ")
    };
    assert_none(
        "needs a newer Rust than the root Cargo.toml promises (name, version, Rust)",
        newer.map(finding),
    );
}

#[test]
fn minimum_rust_version_matches_redis_crate() {
    let packages = packages();
    let redis = packages
        .iter()
        .find(|package| package["name"] == "redis")
        .expect("redis is a dependency");
    assert_eq!(ours(), needs(redis));
}

#[test]
fn all_members_declare_same_rust_version() {
    let members = packages().into_iter().filter(is_ours);
    let others = members.filter(|package| needs(package) != ours() && !follows_sqlx(package));
    assert_none(
        "write `rust-version.workspace = true`",
        others.map(|package| package["name"].to_string()),
    );
}

/// `cargo update` would give us the newest version of the range, whichever the application has.
#[test]
fn no_requirement_spans_incompatible_versions() {
    let packages = packages();
    let published = packages
        .iter()
        .filter(|package| is_ours(package) && package["publish"].is_null());
    let dependencies = published.flat_map(|package| package["dependencies"].as_array().unwrap());
    let needed: Vec<_> = dependencies.filter(|dependency| dependency["kind"].is_null()).collect();
    assert!(needed.iter().any(|dependency| dependency["name"] == "sqlx"));
    let wide = needed
        .iter()
        .filter(|dependency| !dependency["req"].as_str().unwrap().starts_with(['^', '=']));
    assert_none(
        "give another version a feature of its own",
        wide.map(|dependency| dependency["name"].to_string()),
    );
}

#[test]
fn queue_dependencies_are_absent_without_queue_feature() {
    const QUEUE: [&str; 4] = ["linkme", "serde", "serde_core", "serde_json"];
    assert_eq!(needed("macros,tls,queue", &QUEUE), QUEUE);
    assert_eq!(needed("macros,tls", &QUEUE), [""; 0]);
}

#[test]
fn postgres_and_once_need_neither_redis_nor_the_job_queue() {
    const PACKAGES: [&str; 3] = ["redis", "linkme", "tokio-postgres"];
    assert_eq!(needed("default", &PACKAGES), ["redis", "linkme"]);
    assert_eq!(needed("macros,postgres,once", &PACKAGES), ["tokio-postgres"]);
}

/// rustls panics if an application links two providers, so we must not add one unless asked.
#[test]
fn only_provider_features_add_crypto_provider() {
    const TLS: [&str; 3] = ["rustls", "ring", "aws-lc-rs"];
    assert_eq!(needed("default", &TLS), [""; 0]);
    assert_eq!(needed("tls", &TLS), ["rustls"]);
    assert_eq!(needed("postgres", &TLS), ["rustls"]);
    assert_eq!(needed("tls-ring", &TLS), ["rustls", "ring"]);
    assert_eq!(needed("tls-aws-lc-rs", &TLS), ["rustls", "aws-lc-rs"]);
}

/// Which of these packages `lock-runtime` needs with these features.
fn needed<'a>(features: &str, packages: &[&'a str]) -> Vec<&'a str> {
    let arguments = ["tree", "--locked", "--package", "lock-runtime", "--edges", "normal"];
    let output = Command::new(cargo())
        .args(arguments)
        .args(["--prefix", "none", "--no-default-features", "--features", features])
        .current_dir(root())
        .output()
        .unwrap();
    let tree = String::from_utf8(output.stdout).unwrap();
    let named = |name: &&str| tree.lines().any(|line| line.starts_with(&format!("{name} v")));
    assert!(named(&"tokio"), "{}", String::from_utf8_lossy(&output.stderr));
    packages.iter().copied().filter(named).collect()
}

/// Whether a dependency is inherited from the workspace, or is a path dependency that cannot be.
/// That applies to a path without a version, and to one that turns off default features. Any other
/// exception gives its reason.
fn declared_once(line: &str) -> bool {
    let is_path = line.contains(" path = ");
    line.contains("workspace = true")
        || line.contains(" # not from the workspace, ")
        || is_path && (!line.contains("version") || line.contains("default-features = false"))
}

/// Returns the packages of the workspaces that have a published crate.
fn packages() -> Vec<Value> {
    [".", "extras/lock-etcd"].map(packages_of).concat()
}

/// Returns the packages of the workspace in `folder`, for this platform. Its Cargo.lock must be up
/// to date.
fn packages_of(folder: &str) -> Vec<Value> {
    let arguments = [
        "metadata",
        "--format-version",
        "1",
        "--locked",
        "--filter-platform",
        &host(),
    ];
    let output = Command::new(cargo())
        .args(arguments)
        .current_dir(root().join(folder))
        .output()
        .unwrap();
    assert!(
        output.status.success(),
        "cargo metadata: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    let metadata: Value = serde_json::from_slice(&output.stdout).unwrap();
    metadata["packages"].as_array().unwrap().clone()
}

/// Returns the cargo that runs the tests.
fn cargo() -> std::ffi::OsString {
    std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into())
}

fn host() -> String {
    let output = Command::new("rustc").arg("-vV").current_dir(root()).output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    text.lines()
        .find_map(|line| line.strip_prefix("host: "))
        .expect("rustc names its host")
        .to_owned()
}

/// sqlx 0.9 needs a newer Rust than we do, and so does the store that is built on it.
fn follows_sqlx(package: &Value) -> bool {
    let name = package["name"].as_str().unwrap();
    (name == "lock-mysql" || name.starts_with("sqlx")) && needs(package) == (1, 94)
}

fn is_ours(package: &Value) -> bool {
    package["source"].is_null()
}

/// Returns the workspace's `rust-version`.
fn ours() -> (u64, u64) {
    let manifest = read("Cargo.toml");
    let version = manifest
        .lines()
        .find_map(|line| line.strip_prefix("rust-version = \""))
        .unwrap();
    version_of(version.trim_end_matches('"'))
}

/// Returns a package's `rust-version`, or 0.0 if it declares none.
fn needs(package: &Value) -> (u64, u64) {
    package["rust_version"].as_str().map_or((0, 0), version_of)
}

fn version_of(text: &str) -> (u64, u64) {
    let mut numbers = text.split('.').map(|number| number.parse().unwrap());
    (numbers.next().unwrap(), numbers.next().unwrap_or(0))
}
