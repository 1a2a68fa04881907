//! Checks that the published crates can be released, as far as that works without an account.

use std::fs;

use anyhow::Result;

use crate::etcd;
use crate::shell::Shell;

/// The published crates of the root workspace.
const CRATES: [&str; 5] = [
    "lock-macros",
    "lock-runtime",
    "lock-cli",
    "lock-kubernetes",
    "lock-mysql",
];

/// Packages the crates and builds them from those packages. Uploads nothing.
///
/// # Errors
/// When a manifest is incomplete, or a package does not build.
pub(crate) fn dry_run(shell: &Shell) -> Result<()> {
    etcd::provide_protoc(shell)?;
    let mut command = shell.cargo(["publish", "--dry-run", "--allow-dirty", "--registry=crates-io"]);
    shell.run(command.args(CRATES.map(|name| format!("--package={name}"))))?;
    // The registry may not have this version of the library yet.
    let mut command = etcd::cargo(shell, "publish --dry-run --allow-dirty --registry=crates-io --config");
    let library = shell.root().join("lock-runtime");
    shell.run(command.arg(format!("patch.crates-io.lock-runtime.path='{}'", library.display())))
}

/// Builds the documentation of each crate alone, with the settings that docs.rs would use.
///
/// # Errors
/// When a crate does not build, or rustdoc warns.
pub(crate) fn docs_rs(shell: &Shell) -> Result<()> {
    etcd::provide_protoc(shell)?;
    // docs.rs does not have our `.cargo/config.toml`, which Cargo finds by the working directory.
    let elsewhere = tempfile::tempdir()?;
    for name in CRATES.into_iter().chain(["lock-etcd"]) {
        let parent = match name {
            "lock-macros" | "lock-runtime" => "",
            _ => "extras",
        };
        let path = shell.root().join(parent).join(name).join("Cargo.toml");
        let manifest = fs::read_to_string(&path)?;
        let setting = |name| docs_rs_setting(&manifest, name);
        let mut command = shell.cargo(["doc", "--no-deps", "--features", &setting("features").join(",")]);
        command.arg("--manifest-path").arg(&path);
        command.current_dir(&elsewhere);
        // docs.rs uses a nightly compiler. That changes how dependencies build, so the other steps
        // must not share the target directory.
        command.env("RUSTC_BOOTSTRAP", "1").env("DOCS_RS", "1");
        command.env("CARGO_TARGET_DIR", shell.target().join("docs-rs"));
        shell.run(command.env("RUSTDOCFLAGS", setting("rustdoc-args").join(" ") + " -D warnings"))?;
    }
    Ok(())
}

/// Returns the strings of a list in `[package.metadata.docs.rs]`.
fn docs_rs_setting<'a>(manifest: &'a str, name: &str) -> Vec<&'a str> {
    let table = manifest
        .lines()
        .skip_while(|line| *line != "[package.metadata.docs.rs]");
    let lines = table.take_while(|line| !line.is_empty());
    let lists = lines.filter_map(|line| line.strip_prefix(name));
    lists.flat_map(|list| list.split('"').skip(1).step_by(2)).collect()
}
