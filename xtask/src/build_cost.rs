//! The scenario `build` of `cargo xtask bench`: what an annotated function costs the compiler.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use crate::baseline;
use crate::shell::Shell;

/// The name and the attribute of each kind of function.
const KINDS: [(&str, &str); 4] = [
    ("plain", ""),
    (
        "`\"retry\"`",
        r#"#[distributed_lock(key = "order:<id>", on_conflict = "retry")]"#,
    ),
    ("`once`", r#"#[distributed_lock(key = "order:<id>", once = "1h")]"#),
    (
        "`\"queue\"`",
        r#"#[distributed_lock(key = "order:<id>", on_conflict = "queue")]"#,
    ),
];

/// The numbers of functions in the two crates whose costs are compared.
const FEW: u32 = 2;
const MANY: u32 = 18;

/// Each function has an error type of its own, because a shared return type hides most of the cost.
const FUNCTION: &str = "
pub enum Error { Lock(LockError), Other([u8; NUMBER]) }
impl From<LockError> for Error { fn from(error: LockError) -> Self { Self::Lock(error) } }
ATTRIBUTE
async fn ship(id: u64) -> Result<(), Error> {
    if std::hint::black_box(id) == NUMBER { Err(Error::Other([0; NUMBER])) } else { Ok(()) }
}
#[inline(never)]
pub fn call(id: u64) -> std::pin::Pin<Box<dyn Future<Output = Result<(), Error>> + Send>> { Box::pin(ship(id)) }
";

/// Prints rustc's user and system time in seconds, and the bytes of code. `$1` has the library.
const SCRIPT: &str = r#"
set -e -o pipefail
TIMEFORMAT='%U %S'
{ time rustc --edition=2024 --crate-type=lib -Copt-level=3 -Ccodegen-units=1 --emit=obj \
    --extern "lock_runtime=$1/liblock_runtime.rlib" -L "$1/deps" sample.rs 2>&3; } 3>&2 2>&1
size sample.o | awk 'NR == 2 { print $1 }'
"#;

/// CPU time in milliseconds, and kilobytes of code.
type Cost = (f64, f64);

/// Prints a table for this tree, beside `revision` if there is one.
///
/// # Errors
/// When a build fails.
pub(crate) fn run(shell: &Shell, revision: Option<&str>, rounds: usize) -> Result<()> {
    let folder = shell.target().join("build-cost");
    let mut libraries = vec![build_library(shell, Path::new("."), &folder)?];
    if let Some(revision) = revision {
        let root = baseline::unpack(shell, revision)?;
        libraries.push(build_library(shell, &root, &root.join("target"))?);
    }
    let mut table = format!("| release build | now | {} | ratio |\n", revision.unwrap_or("baseline"));
    table += "| --- | ---: | ---: | ---: |\n";
    for (name, attribute) in KINDS {
        let (mut first, mut further) = (Vec::new(), Vec::new());
        for library in &libraries {
            let few = compile(shell, &folder, library, &source(attribute, FEW), rounds)?;
            let many = compile(shell, &folder, library, &source(attribute, MANY), rounds)?;
            let count = f64::from(MANY - FEW);
            first.push(few);
            further.push(((many.0 - few.0) / count, (many.1 - few.1) / count));
        }
        table += &row(&format!("one more {name} function"), &further);
        table += &row(&format!("a crate's first two {name} functions"), &first);
    }
    print!("\n{table}");
    Ok(())
}

fn row(name: &str, costs: &[Cost]) -> String {
    let mut cells: Vec<_> = costs
        .iter()
        .map(|(time, code)| format!("{time:.0} ms, {code:.1} kB"))
        .collect();
    if let [now, before] = costs {
        cells.push(format!("{:.2}, {:.2}", now.0 / before.0, now.1 / before.1));
    }
    cells.resize(3, String::new());
    format!("| {name} | {} |\n", cells.join(" | "))
}

/// Returns the folder with the library of the workspace at `root`.
fn build_library(shell: &Shell, root: &Path, target: &Path) -> Result<PathBuf> {
    let mut command = shell.cargo(["build", "--release", "--package=lock-runtime", "--manifest-path"]);
    shell.run(command.arg(root.join("Cargo.toml")).env("CARGO_TARGET_DIR", target))?;
    Ok(target.join("release"))
}

fn source(attribute: &str, functions: u32) -> String {
    let module = |number: u32| {
        let function = FUNCTION
            .replace("ATTRIBUTE", attribute)
            .replace("NUMBER", &number.to_string());
        format!("pub mod module_{number} {{ use lock_runtime::*; {function} }}\n")
    };
    (1..=functions).map(module).collect()
}

/// Returns the least cost of all rounds, because a busy machine only adds time.
fn compile(shell: &Shell, folder: &Path, library: &Path, source: &str, rounds: usize) -> Result<Cost> {
    for (name, text) in [("sample.rs", source), ("compile.sh", SCRIPT)] {
        fs::write(folder.join(name), text).with_context(|| format!("cannot write to {}", folder.display()))?;
    }
    let mut least = (f64::MAX, 0.0);
    for _ in 0..rounds {
        let mut command = shell.command("bash");
        let output = shell.read(command.arg("compile.sh").arg(library).current_dir(folder))?;
        let numbers: Vec<f64> = output.split_whitespace().map(str::parse).collect::<Result<_, _>>()?;
        let [user, system, bytes] = numbers.try_into().ok().context("expected two times and a size")?;
        least = (least.0.min((user + system) * 1_000.0), bytes / 1_000.0);
    }
    Ok(least)
}
