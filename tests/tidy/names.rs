//! Names that must not appear in certain parts of the code.

use crate::{File, assert_none, files, read};

#[test]
fn the_macro_crate_names_neither_redis_nor_tokio() {
    let mut findings = Vec::new();
    // The crate's tests and comments may name them.
    for file in files("lock-macros/src", ".rs")
        .into_iter()
        .filter(|file| !file.is_under("lock-macros/src/tests"))
    {
        let named = |line: &str| ["redis", "tokio"].iter().any(|name| line.to_lowercase().contains(name));
        findings.extend(
            file.code()
                .filter(|(_, line)| named(line))
                .map(|(number, line)| at(&file, number, line)),
        );
    }
    let manifest = read("lock-macros/Cargo.toml");
    findings.extend(
        dependency_names(&manifest)
            .filter(|name| ["redis", "tokio"].contains(name))
            .map(str::to_owned),
    );
    assert_none(
        "what the attribute emits is a call into lock_runtime, and nothing else",
        findings,
    );
}

#[test]
fn only_the_redis_backend_names_the_redis_crate() {
    let mut findings = Vec::new();
    for file in files("lock-runtime/src", ".rs") {
        if !file.is_under("lock-runtime/src/backend/redis") {
            findings.extend(
                file.code()
                    .filter(|(_, line)| names_redis(line))
                    .map(|(number, line)| at(&file, number, line)),
            );
        }
    }
    assert_none("no type of the redis crate leaves backend/redis", findings);
}

#[test]
fn ids_come_from_the_operating_system() {
    let mut files = files("lock-runtime/src", ".rs");
    files.retain(|file| !file.path.contains("test") && !file.path.ends_with("/random.rs"));
    let findings = files.iter().flat_map(|file| {
        let lines = file.code().filter(|(_, line)| line.contains("new_v4"));
        lines.map(|(number, line)| at(file, number, line))
    });
    assert_none("call `random_id`", findings);
}

#[test]
fn redis_client_does_not_use_lock_types() {
    let files = files("lock-runtime/src/backend/redis/client", ".rs");
    assert!(files.len() > 5, "nothing was read");
    let findings = files.iter().flat_map(|file| {
        let lines = file
            .code()
            .filter(|(_, line)| ["Claim", "Acquired", "Fence"].iter().any(|name| line.contains(name)));
        lines.map(|(number, line)| at(file, number, line))
    });
    assert_none("pass what the client needs as an argument", findings);
}

fn at(file: &File, number: usize, line: &str) -> String {
    format!("{}:{number}: {}", file.path, line.trim())
}

/// Whether a path in the line starts with `redis::`. Our module `backend::redis` does not count.
fn names_redis(line: &str) -> bool {
    line.match_indices("redis::").any(|(start, _)| {
        !line[..start].ends_with(|c: char| c == ':' || c == '_' || c.is_alphanumeric())
            || line[..start].ends_with(" ::")
    })
}

/// Returns the names in a manifest's `[dependencies]`.
fn dependency_names(manifest: &str) -> impl Iterator<Item = &str> {
    let mut in_dependencies = false;
    manifest.lines().filter_map(move |line| {
        if line.starts_with('[') {
            in_dependencies = line == "[dependencies]";
            return None;
        }
        let name = line.split(['.', ' ', '=']).next().unwrap_or("");
        (in_dependencies && !name.is_empty() && !name.starts_with('#')).then_some(name)
    })
}

#[test]
fn helpers_detect_redis_paths_and_dependencies() {
    assert!(names_redis("use redis::Client;"));
    assert!(names_redis("fn f(_: &redis::RedisError)"));
    assert!(names_redis("let x = ::redis::cmd();"));
    assert!(!names_redis("use crate::backend::redis::Server;"));
    assert_eq!(
        dependency_names("[dependencies]\nredis.workspace = true\n# no\n[lints]\na = 1").collect::<Vec<_>>(),
        ["redis"]
    );
}
