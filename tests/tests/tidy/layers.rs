//! The directions of imports in `lock-runtime/src`: each layer imports only layers below it.

use std::collections::{BTreeMap, BTreeSet};

use crate::{File, assert_none, files};

const SOURCES: &str = "lock-runtime/src";

/// From the top. A name is a file or a folder of `lock-runtime/src`.
const LAYERS: [&[&str]; 15] = [
    &["bin"],
    &["cli", "postgres"],
    &["queue"],
    &["request", "guard"],
    &["call"],
    &["builder"],
    &["manager"],
    &["acquire"],
    &["lease"],
    &["shield"],
    &["shared"],
    &["backend"],
    &["background"],
    // Values: they import each other.
    &[
        "options",
        "telemetry",
        "error",
        "encoding",
        "cached_result",
        "holder",
        "metrics",
        "mutex",
        "key",
        "fence",
        "gate",
        "queue_settings",
    ],
    // Pages without code.
    &["guide"],
];

/// Folders without a circle between their own files.
const WITHOUT_CIRCLES: [&str; 2] = ["lease", "background"];

#[test]
fn a_layer_imports_only_layers_below_it() {
    let mut findings = Vec::new();
    for file in sources("") {
        let Some(own) = file.module.first().filter(|name| *name != "lib") else {
            continue;
        };
        let Some(layer) = layer(own) else {
            findings.push(format!("{}: `{own}` has no place in LAYERS", file.path));
            continue;
        };
        for import in &file.imports {
            let imported = import.path.first().map(String::as_str).unwrap_or_default();
            match layer_of_import(imported) {
                Some(below) if below >= layer => {}
                Some(_) => findings.push(format!(
                    "{}:{}: `{own}` is below `{imported}`, and must not import it",
                    file.path, import.line
                )),
                None => findings.push(format!(
                    "{}:{}: import `{imported}` from the file that defines it",
                    file.path, import.line
                )),
            }
        }
    }
    assert_none("hand what is needed down as an argument", findings);
}

#[test]
fn no_circle_of_imports_goes_through_the_leases_or_the_background() {
    for folder in WITHOUT_CIRCLES {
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
        // Takes away the files that import nothing any more: what is left are circles, and who imports them.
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
            "a circle of imports",
            imports.iter().map(|(name, to)| format!("{folder}/{name} → {to:?}")),
        );
    }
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
        path.ends_with("/tests.rs")
            || path.contains("/tests/")
            || path.contains("/test_")
            || path.contains("/scripted_")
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
    Source {
        path: file.path.clone(),
        module: segments(module.trim_end_matches("/mod"), "/"),
        imports: code.flat_map(|(number, line)| imports(number, line)).collect(),
    }
}

fn imports(line: usize, code: &str) -> Vec<Import> {
    let starts = code
        .match_indices("crate::")
        .filter(|(start, _)| !code[..*start].ends_with('$'));
    let path = |start: usize| {
        let rest = &code[start + "crate::".len()..];
        let end = rest.find(|c: char| c != ':' && c != '_' && !c.is_alphanumeric());
        segments(&rest[..end.unwrap_or(rest.len())], "::")
    };
    starts
        .map(|(start, _)| Import {
            line,
            path: path(start),
        })
        .filter(|import| !import.path.is_empty())
        .collect()
}

fn segments(path: &str, between: &str) -> Vec<String> {
    path.split(between)
        .filter(|name| !name.is_empty())
        .map(str::to_owned)
        .collect()
}

fn layer(name: &str) -> Option<usize> {
    LAYERS.iter().position(|names| names.contains(&name))
}

/// What macros name is no import: they are expanded elsewhere.
fn layer_of_import(name: &str) -> Option<usize> {
    if name.starts_with("__") {
        Some(LAYERS.len())
    } else {
        layer(name)
    }
}

#[test]
fn this_test_sees_what_it_looks_for() {
    let text = "use crate::lease::state::LeaseInner;\n// use crate::no;\nlet x = crate::Key::new();\nmod tests {\nuse crate::no;";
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
        [(1, "lease/state/LeaseInner".to_owned()), (3, "Key/new".to_owned())]
    );
    assert!(layer("backend") > layer("lease") && layer_of_import("Key").is_none());
}
