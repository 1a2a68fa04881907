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
        if file.module.is_empty() || file.module[0] == "guide" {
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
    let runtime = sources("lock-runtime/src");
    let listed = [
        "acquire",
        "lease",
        "release",
        "background",
        "jobs",
        "jobs/declare",
        "jobs/enqueue",
        "jobs/worker",
    ];
    let mut folders = BTreeSet::from(listed.map(|folder| segments(folder, "/")));
    let below_backend = runtime
        .iter()
        .filter(|file| file.module.len() > 1 && file.module[0] == "backend");
    folders.extend(below_backend.map(|file| file.module[..file.module.len() - 1].to_vec()));
    assert!(folders.len() > listed.len(), "no folder of `backend` was found");

    let mut findings: Vec<_> = folders.iter().flat_map(|folder| cycles(&runtime, folder)).collect();
    for folder in ["lock-macros/src", "xtask/src"] {
        let cycles = cycles(&sources(folder), &[]);
        findings.extend(cycles.iter().map(|cycle| format!("{folder}{cycle}")));
    }
    assert_none("a cycle of imports", findings);
}

/// Describes the modules of `folder` that are part of a cycle, or between two cycles. A folder
/// below it counts as one module. A re-export is an import, but a `mod` declaration is none.
fn cycles(sources: &[Source], folder: &[String]) -> Vec<String> {
    let files: Vec<_> = sources.iter().filter(|file| file.module.starts_with(folder)).collect();
    let modules: BTreeSet<_> = files.iter().filter_map(|file| file.module.get(folder.len())).collect();
    assert!(!modules.is_empty(), "{folder:?}: nothing was read");
    // Any other name is an item of the folder's `mod.rs`.
    let name = |path: &[String]| {
        let module = path.get(folder.len()).and_then(|name| modules.get(name));
        module.map_or("mod", |name| name.as_str())
    };
    let mut imports: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for file in files {
        let own = name(&file.module);
        let paths = file.imports.iter().map(|import| &import.path);
        let inside = paths.filter(|path| path.starts_with(folder) && !is_test(path));
        let others = inside.map(|path| name(path)).filter(|name| *name != own);
        imports.entry(own).or_default().extend(others);
    }
    // Remove the modules that import nothing or that nothing imports, until none is left.
    while let Some(done) = imports
        .keys()
        .copied()
        .find(|name| imports[name].is_empty() || imports.values().all(|to| !to.contains(name)))
    {
        imports.remove(done);
        for to in imports.values_mut() {
            to.remove(done);
        }
    }
    let folder = folder.join("/");
    imports
        .iter()
        .map(|(name, to)| format!("{folder}/{name} → {to:?}"))
        .collect()
}

struct Source {
    path: String,
    /// `["lease", "state"]` for `lease/state/mod.rs`. Empty for the root of a crate.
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
    let all = files(folder, ".rs");
    all.iter().map(source).filter(|file| !is_test(&file.module)).collect()
}

fn is_test(path: &[String]) -> bool {
    path.iter()
        .any(|name| name == "tests" || name.starts_with("test_") || name.starts_with("mock_"))
}

/// Relies on rustfmt: an inline module ends at the first `}` with its own indentation.
fn source(file: &File) -> Source {
    let module = match file.path.trim_end_matches(".rs").split_once("/src/").unwrap() {
        (_, "lib" | "main") => Vec::new(),
        (_, path) => segments(path.trim_end_matches("/mod"), "/"),
    };
    let declared = file
        .code()
        .filter_map(|(_, line)| item(line, "mod ")?.strip_suffix(';'));
    let children: Vec<_> = declared.collect();
    let mut scope = module.clone();
    let mut inline_module_ends = Vec::new();
    let mut imports = Vec::new();
    let mut lines = file.code().take_while(|(_, line)| *line != "mod tests {");
    while let Some((line, code)) = lines.next() {
        let mut paths = Vec::new();
        if let Some(name) = item(code, "mod ").and_then(|rest| rest.strip_suffix(" {")) {
            let indentation = code.strip_suffix(code.trim_start()).unwrap();
            inline_module_ends.push(format!("{indentation}}}"));
            scope.push(name.to_owned());
        } else if inline_module_ends.pop_if(|end| end == code).is_some() {
            scope.pop();
        } else if let Some(tree) = item(code, "use ") {
            let mut tree = tree.to_owned();
            while tree.matches('{').count() > tree.matches('}').count() {
                tree += lines.next().unwrap().1;
            }
            paths = paths_of_use(&tree);
        } else {
            let words = without_visibility(code).split(|c: char| !matches!(c, ':' | '_' | '$') && !c.is_alphanumeric());
            paths.extend(words.map(str::to_owned));
        }
        let resolved = paths.iter().filter_map(|path| resolve(&scope, &children, path));
        imports.extend(resolved.map(|path| Import { line, path }));
    }
    Source {
        path: file.path.clone(),
        module,
        imports,
    }
}

/// Returns what follows `keyword`, if the line begins such an item.
fn item<'a>(line: &'a str, keyword: &str) -> Option<&'a str> {
    without_visibility(line).strip_prefix(keyword)
}

/// The path in `pub(in crate::backend)` imports nothing.
fn without_visibility(line: &str) -> &str {
    let line = line.trim_start();
    match line.strip_prefix("pub(").and_then(|rest| rest.split_once(") ")) {
        Some((_, rest)) => rest,
        None => line.strip_prefix("pub ").unwrap_or(line),
    }
}

/// Turns `a::{b, c::{D, E as F}};` into `a::b`, `a::c::D` and `a::c::E`.
fn paths_of_use(tree: &str) -> Vec<String> {
    let mut groups = Vec::new();
    let mut paths = Vec::new();
    for part in tree.split_inclusive(['{', '}', ',', ';']) {
        let name = part.trim_end_matches(['{', '}', ',', ';']).split_whitespace().next();
        if part.ends_with('{') {
            groups.push(name.unwrap_or_default());
        } else if let Some(name) = name {
            paths.push(groups.concat() + name);
        }
        if part.ends_with('}') {
            groups.pop();
        }
    }
    paths
}

/// Resolves a path in the module `scope`, if it begins with `crate`, `super`, `self` or one of the
/// `children` that the file declares.
fn resolve(scope: &[String], children: &[&str], path: &str) -> Option<Vec<String>> {
    let (first, _) = path.split_once("::")?;
    if !["crate", "super", "self"].contains(&first) && !children.contains(&first) {
        return None;
    }
    let mut resolved = scope.to_vec();
    for segment in segments(path, "::") {
        match &*segment {
            "crate" => resolved.clear(),
            "super" => drop(resolved.pop()),
            "self" => {}
            _ => resolved.push(segment),
        }
    }
    Some(resolved).filter(|path| !path.is_empty())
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

/// Returns the cycles of a folder `a` with these files.
fn cycles_of(files: &[(&str, &str)]) -> Vec<String> {
    let parse = |&(name, text): &(&str, &str)| {
        source(&File {
            path: format!("lock-runtime/src/a/{name}.rs"),
            text: text.to_owned(),
        })
    };
    cycles(&files.iter().map(parse).collect::<Vec<_>>(), &["a".to_owned()])
}

#[test]
fn cycle_through_group_of_imports_is_found() {
    let group = "pub(crate) use super::{\n    d::{self, D},\n    c::C as _,\n};";
    let found = cycles_of(&[("b", group), ("c", "use crate::a::{b, d};"), ("d", "")]);
    assert_eq!(found, [r#"a/b → {"c"}"#, r#"a/c → {"b"}"#]);
}

#[test]
fn cycle_through_function_of_mod_file_is_found() {
    let found = cycles_of(&[("mod", "mod b;\nfn ready() { b::run() }"), ("b", "use super::ready;")]);
    assert_eq!(found, [r#"a/b → {"mod"}"#, r#"a/mod → {"b"}"#]);
}

#[test]
fn declarations_visibility_and_inline_modules_make_no_cycle() {
    let inline = "pub(in crate::a) struct B;\nmod inner {\n    fn b() -> super::B {}\n}";
    let found = cycles_of(&[
        ("mod", "mod b;\nmod c;\nuse self::b::B;"),
        ("b", inline),
        ("c", "use super::B;"),
    ]);
    assert_eq!(found, [""; 0]);
}
