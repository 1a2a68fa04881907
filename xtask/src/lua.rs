//! Runs luacheck on each Redis script, assembled as the library sends it.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};

use crate::packages;
use crate::shell::Shell;

const REDIS: &str = "lock-runtime/src/backend/redis";

/// The files that declare scripts, and the folders of their Lua files.
const DECLARATIONS: [(&str, &str); 4] = [
    ("scripts.rs", "lua"),
    ("jobs/scripts.rs", "jobs"),
    ("master/script_call.rs", "master"),
    ("master/waits.rs", "master"),
];

/// # Errors
/// When luacheck warns, or a Lua file is in no script.
pub(crate) fn check(shell: &Shell) -> Result<()> {
    packages::missing(shell, packages::LUACHECK).provide(shell)?;
    let redis = shell.root().join(REDIS);
    let output = shell.target().join("lua");
    shell.run(shell.command("rm").arg("-rf").arg(&output))?;
    fs::create_dir_all(&output)?;
    let mut used = Vec::new();
    for (declarations, folder) in DECLARATIONS {
        let source = fs::read_to_string(redis.join(declarations))?;
        for (name, files) in scripts(&source) {
            let files: Vec<_> = files.iter().map(|file| redis.join(folder).join(file)).collect();
            fs::write(
                output.join(format!("{}.{name}.lua", folder.replace('/', "."))),
                assemble(&files)?,
            )?;
            used.extend(files);
        }
    }
    for file in shell
        .read(shell.command("find").arg(&redis).args(["-name", "*.lua"]))?
        .lines()
    {
        ensure!(
            used.iter().any(|used| used == Path::new(file)),
            "{file} is in no script"
        );
    }
    let mut luacheck = shell.command("luacheck");
    luacheck
        .arg(&output)
        .args(["--quiet", "--codes", "--no-config", "--std", "lua51"]);
    shell.run(luacheck.args(["--read-globals", "redis", "cjson", "KEYS", "ARGV"]))
}

/// Returns the name and the files of each `static` in `source`. Those that use the macro `script!`
/// begin with the files that the macro itself names.
fn scripts(source: &str) -> Vec<(&str, Vec<&str>)> {
    let mut parts = source.split("static ");
    let prelude = lua_files(parts.next().unwrap_or_default());
    let declarations = parts.filter_map(|part| part.split_once(';')?.0.split_once(": LuaScript"));
    declarations
        .map(|(name, value)| {
            let mut files = if value.contains("script!(") {
                prelude.clone()
            } else {
                Vec::new()
            };
            files.extend(lua_files(value));
            (name, files)
        })
        .collect()
}

fn lua_files(code: &str) -> Vec<&str> {
    let strings = code.split('"').skip(1).step_by(2);
    strings.filter(|string| string.ends_with(".lua")).collect()
}

/// A script need not use all that its libraries define (warning 211), but all of its main file.
fn assemble(files: &[PathBuf]) -> Result<String> {
    let read = |file: &PathBuf| fs::read_to_string(file).with_context(|| format!("cannot read {}", file.display()));
    let (main, libraries) = files.split_last().context("a script has no file")?;
    let libraries = libraries.iter().map(read).collect::<Result<String>>()?;
    Ok(format!(
        "-- luacheck: push ignore 211\n{libraries}-- luacheck: pop\n{}",
        read(main)?
    ))
}
