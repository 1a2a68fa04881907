//! Collects the results, and writes them as Markdown tables.

mod failures;
mod scenario;
pub(crate) mod statistics;
mod table;

use std::fs::{self, File};
use std::io::Write as _;
use std::path::Path;
use std::process::Command;

use anyhow::Result;

pub(crate) use failures::Failures;
pub(crate) use scenario::{Scenario, Variant};

/// Prints the scenario's table and appends it to `table.md`.
pub(crate) fn save(folder: &Path, scenario: &Scenario) -> Result<()> {
    fs::create_dir_all(folder)?;
    let mut tables = File::options()
        .create(true)
        .append(true)
        .open(folder.join("table.md"))?;
    if tables.metadata()?.len() == 0 {
        writeln!(tables, "{}", machine())?;
    }
    let table = table::table(scenario);
    println!("\n{table}");
    Ok(writeln!(tables, "{table}")?)
}

/// Describes the processor, the compiler and the Redis server.
fn machine() -> String {
    let processors = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = processors.lines().find_map(|line| line.strip_prefix("model name"));
    let model = model
        .unwrap_or("unknown processor")
        .trim_start_matches(['\t', ':', ' ']);
    let cores = std::thread::available_parallelism().map_or(0, usize::from);
    let mut text = format!("- {model}, {cores} cores\n");
    for program in ["rustc".into()].into_iter().chain(lock_tests::server::installed()) {
        if let Ok(output) = Command::new(program).arg("--version").output() {
            text += &format!("- {}", String::from_utf8_lossy(&output.stdout));
        }
    }
    text
}
