//! The directions of imports in `lock-runtime/src`: each layer imports only layers below it.

use std::collections::{BTreeMap, BTreeSet};

use crate::{File, assert_none, files};

const SOURCES: &str = "lock-runtime/src";

/// From the top. A name is a file or a folder of `lock-runtime/src`, and a file belongs to the
/// longest name that fits. The names of one layer do not import each other. So there is no cycle
/// between folders.
const LAYERS: [&[&str]; 21] = [
    &["admin", "postgres"],
    &["jobs", "election"],
    &["request"],
    &["guard", "call"],
    &["builder"],
    &["manager"],
    &["acquire"],
    &["lease"],
    &["shield"],
    &["context"],
    &["backend/url"],
    &["backend/redis/redlock"],
    &["backend/redis", "backend/postgres", "backend/memory", "backend/custom"],
    &["backend/redis/jobs"],
    &["backend/redis/client"],
    &["backend/settings"],
    &["backend/net"],
    &["backend"],
    &["background", "store"],
    VALUES,
    // Pages without code.
    &["guide"],
];

/// These may import each other.
const VALUES: &[&str] = &[
    "options",
    "telemetry",
    "error",
    "response",
    "encoding",
    "cached_result",
    "holder",
    "mutex",
    "key",
    "fence",
    "queue_settings",
];

/// Folders without a cycle between their own files.
const WITHOUT_CYCLES: [&str; 2] = ["lease", "background"];

#[test]
fn a_layer_imports_only_layers_below_it() {
    let mut findings = Vec::new();
    for file in sources("") {
        if file.module == ["lib"] || file.module == ["guide"] {
            continue;
        }
        let Some((layer, own)) = place(&file.module) else {
            findings.push(format!("{}: it has no place in LAYERS", file.path));
            continue;
        };
        // Macros that begin with `__` are expanded elsewhere.
        for import in file.imports.iter().filter(|import| !import.path[0].starts_with("__")) {
            let at = format!("{}:{}", file.path, import.line);
            match place(&import.path) {
                Some((other, name)) if other > layer || name == own || (other == layer && VALUES.contains(&name)) => {}
                Some((_, name)) => {
                    findings.push(format!("{at}: `{own}` is not above `{name}`, and must not import it"))
                }
                None => findings.push(format!(
                    "{at}: import `{}` from the file that defines it",
                    import.path[0]
                )),
            }
        }
    }
    assert_none("hand what is needed down as an argument", findings);
}

#[test]
fn no_cycle_of_imports_goes_through_the_leases_or_the_background() {
    for folder in WITHOUT_CYCLES {
        let mut imports: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        for file in sources(folder) {
            let imported = file.imports.iter().filter(|import| import.path[0] == folder);
            // A type of the folder itself is in its `mod.rs`.
            let name = |path: &[String]| match path.get(1) {
                Some(name) if name.starts_with(char::is_lowercase) => name.clone(),
                Some(_) | None => "mod".to_owned(),
            };
            let own = name(&file.module);
            let others = imported.map(|import| name(&import.path)).filter(|name| *name != own);
            imports.entry(own.clone()).or_default().extend(others);
        }
        assert!(imports.len() > 3, "{folder}: nothing was read");
        // Takes away the files that import nothing any more: what is left are cycles, and who
        // imports them.
        while let Some(done) = imports
            .iter()
            .find_map(|(name, to)| to.is_empty().then(|| name.clone()))
        {
            imports.remove(&done);
            imports.values_mut().for_each(|to| {
                to.remove(&done);
            });
        }
        assert_none(
            "a cycle of imports",
            imports.iter().map(|(name, to)| format!("{folder}/{name} → {to:?}")),
        );
    }
}

#[test]
fn the_picture_of_the_architecture_shows_these_layers() {
    let document = crate::read("ARCHITECTURE.md");
    let picture = document.split("```").nth(1).unwrap().lines().skip(1);
    // A description follows after three spaces.
    let rows: Vec<_> = picture
        .map(|row| segments(row.split("   ").next().unwrap(), "  "))
        .collect();
    assert_eq!(rows, LAYERS[..LAYERS.len() - 1]);
}

struct Source {
    path: String,
    /// `["lease", "state"]` for `lease/state/mod.rs`.
    module: Vec<String>,
    imports: Vec<Import>,
}

struct Import {
    line: usize,
    /// Behind `crate::`.
    path: Vec<String>,
}

/// The files of a folder of `lock-runtime/src`, without their tests.
fn sources(folder: &str) -> Vec<Source> {
    let all = files(&format!("{SOURCES}/{folder}"), ".rs").into_iter();
    let is_test = |file: &File| {
        let path = &file.path;
        path.ends_with("/tests.rs") || path.contains("/tests/") || path.contains("/test_") || path.contains("/mock_")
    };
    all.filter(|file| !is_test(file)).map(|file| source(&file)).collect()
}

fn source(file: &File) -> Source {
    let module = file
        .path
        .strip_prefix(SOURCES)
        .unwrap_or_default()
        .trim_end_matches(".rs");
    let tests = file
        .text
        .lines()
        .position(|line| line == "mod tests {")
        .unwrap_or(usize::MAX);
    let code = file.code().take_while(|(number, _)| *number <= tests);
    // Such a line is in an inline module, and names the items of its own file.
    let code = code.filter(|(_, line)| !(line.starts_with(' ') && line.contains("use super::")));
    let module = segments(module.trim_end_matches("/mod"), "/");
    Source {
        path: file.path.clone(),
        imports: code.flat_map(|(number, line)| imports(&module, number, line)).collect(),
        module,
    }
}

/// The paths in one line of `module` that begin with `crate`, `super` or `self`.
fn imports(module: &[String], line: usize, code: &str) -> Vec<Import> {
    let paths = code.split(|c: char| !matches!(c, ':' | '_' | '$') && !c.is_alphanumeric());
    let resolve = |path: &str| {
        let mut resolved = module.to_vec();
        for segment in segments(path, "::") {
            match &*segment {
                "crate" => resolved.clear(),
                "super" => drop(resolved.pop()),
                "self" => {}
                _ => resolved.push(segment),
            }
        }
        Import { line, path: resolved }
    };
    let is_ours = |path: &&str| {
        ["crate::", "super::", "self::"]
            .iter()
            .any(|start| path.starts_with(start))
    };
    paths
        .filter(is_ours)
        .map(resolve)
        .filter(|import| !import.path.is_empty())
        .collect()
}

fn segments(path: &str, between: &str) -> Vec<String> {
    path.split(between)
        .filter(|name| !name.is_empty())
        .map(str::to_owned)
        .collect()
}

/// The index of a path's layer, and its name there.
fn place(path: &[String]) -> Option<(usize, &'static str)> {
    let names = LAYERS
        .iter()
        .enumerate()
        .flat_map(|(layer, names)| names.iter().map(move |name| (layer, *name)));
    names
        .filter(|(_, name)| path.starts_with(&segments(name, "/")))
        .max_by_key(|(_, name)| name.len())
}

#[test]
fn this_test_sees_what_it_looks_for() {
    let text = "use crate::lease::state::LeaseInner;\n// use crate::no;\nlet x = crate::Key::new();\nuse super::url::open;\nmod tests {\nuse crate::no;";
    let file = File {
        path: "lock-runtime/src/backend/redis/mod.rs".to_owned(),
        text: text.to_owned(),
    };
    let source = source(&file);
    assert_eq!(source.module, ["backend", "redis"]);
    let found: Vec<_> = source
        .imports
        .iter()
        .map(|import| (import.line, import.path.join("/")))
        .collect();
    assert_eq!(
        found,
        [
            (1, "lease/state/LeaseInner".to_owned()),
            (3, "Key/new".to_owned()),
            (4, "backend/url/open".to_owned())
        ]
    );
    let names: Vec<_> = source
        .imports
        .iter()
        .map(|import| Some(place(&import.path)?.1))
        .collect();
    assert_eq!(names, [Some("lease"), None, Some("backend/url")]);
}
