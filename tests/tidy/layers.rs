//! The direction of imports: the layers of `lock-runtime`, and no cycles within a folder.

use std::collections::{BTreeMap, BTreeSet};

use crate::{File, assert_none, files, read};

/// Returns the layers in ARCHITECTURE.md, from the top. Each is a list of files and folders.
fn layers() -> Vec<Vec<String>> {
    let document = read("ARCHITECTURE.md");
    let (_, section) = document.split_once("\n## Layers\n").unwrap();
    let picture = section.split("```").nth(1).unwrap().lines().skip(1);
    // A description follows after three spaces.
    let names = |row: &str| segments(row.split("   ").next().unwrap(), "  ");
    picture.map(names).collect()
}

#[test]
fn each_layer_imports_only_lower_layers() {
    let layers = layers();
    let mut findings = Vec::new();
    for file in sources("lock-runtime/src") {
        if file.module == ["lib"] || file.module[0] == "guide" {
            continue;
        }
        let Some((layer, own)) = place(&layers, &file.module) else {
            findings.push(format!("{}: it has no place in ARCHITECTURE.md", file.path));
            continue;
        };
        // Macros that begin with `__` are expanded elsewhere.
        for import in file.imports.iter().filter(|import| !import.path[0].starts_with("__")) {
            let at = format!("{}:{}", file.path, import.line);
            match place(&layers, &import.path) {
                Some((other, name)) if other > layer || name == own => {}
                Some((_, name)) => findings.push(format!("{at}: `{own}` is not above `{name}`")),
                None => findings.push(format!("{at}: import `{}` from its own file", import.path[0])),
            }
        }
    }
    assert_none("pass what is needed down as an argument", findings);
}

#[test]
fn modules_of_folder_have_no_import_cycle() {
    let modules = [
        "acquire",
        "lease",
        "background",
        "jobs",
        "jobs/declare",
        "jobs/enqueue",
        "jobs/worker",
    ];
    let folders = modules.map(|module| (format!("lock-runtime/src/{module}"), segments(module, "/")));
    let crates = ["lock-macros/src", "xtask/src"].map(|folder| (folder.to_owned(), Vec::new()));
    for (folder, prefix) in folders.iter().chain(&crates) {
        // A capitalized name is a type in the folder's `mod.rs`.
        let name = |path: &[String]| match path.get(prefix.len()) {
            Some(name) if name.starts_with(char::is_lowercase) => name.clone(),
            Some(_) | None => "mod".to_owned(),
        };
        let mut imports: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        for file in sources(folder) {
            let own = name(&file.module);
            let imported = file.imports.iter().filter(|import| import.path.starts_with(prefix));
            let others = imported
                .map(|import| name(&import.path))
                .filter(|name| *name != own && name != "tests");
            imports.entry(own.clone()).or_default().extend(others);
        }
        assert!(imports.len() > 3, "{folder}: nothing was read");
        // Remove the files that import nothing, until only cycles and their importers are left.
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

struct Source {
    path: String,
    /// `["lease", "state"]` for `lease/state/mod.rs`.
    module: Vec<String>,
    imports: Vec<Import>,
}

struct Import {
    line: usize,
    /// The segments after `crate::`.
    path: Vec<String>,
}

/// The files of a folder, without their tests.
fn sources(folder: &str) -> Vec<Source> {
    let all = files(folder, ".rs").into_iter();
    let is_test = |file: &File| {
        let path = &file.path;
        path.ends_with("/tests.rs") || path.contains("/tests/") || path.contains("/test_") || path.contains("/mock_")
    };
    all.filter(|file| !is_test(file)).map(|file| source(&file)).collect()
}

fn source(file: &File) -> Source {
    let (_, module) = file.path.trim_end_matches(".rs").split_once("/src/").unwrap();
    let tests = file
        .text
        .lines()
        .position(|line| line == "mod tests {")
        .unwrap_or(usize::MAX);
    let code = file.code().take_while(|(number, _)| *number <= tests);
    // Skip an indented `use super::`, which is in an inline module and refers to the same file.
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
    // `use crate::{a, b};` names two modules.
    let group = code
        .strip_prefix("use crate::{")
        .and_then(|rest| rest.strip_suffix("};"));
    let grouped = segments(group.unwrap_or_default(), ", ").into_iter();
    let grouped = grouped.map(|name| Import { line, path: vec![name] });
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
        .chain(grouped)
        .collect()
}

fn segments(path: &str, between: &str) -> Vec<String> {
    path.split(between)
        .filter(|name| !name.is_empty())
        .map(str::to_owned)
        .collect()
}

/// Returns the index of a path's layer, and the longest name in the layers that matches the path.
fn place<'a>(layers: &'a [Vec<String>], path: &[String]) -> Option<(usize, &'a str)> {
    let names = layers
        .iter()
        .enumerate()
        .flat_map(|(layer, names)| names.iter().map(move |name| (layer, name.as_str())));
    names
        .filter(|(_, name)| path.starts_with(&segments(name, "/")))
        .max_by_key(|(_, name)| name.len())
}

#[test]
fn import_parser_resolves_paths_and_skips_comments_and_tests() {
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
    let layers = layers();
    let names: Vec<_> = source
        .imports
        .iter()
        .map(|import| Some(place(&layers, &import.path)?.1))
        .collect();
    assert_eq!(names, [Some("lease"), None, Some("backend")]);
}
