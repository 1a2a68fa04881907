//! Everything that was measured, printed and written as Markdown.

use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};

use crate::report::{load, machine, summary, table};

pub(crate) fn print(folder: &Path, servers: &[PathBuf]) -> Result<()> {
    let rows = load(folder)?;
    ensure!(
        !rows.is_empty(),
        "nothing was measured: no row has a name that begins like that"
    );
    let mut text = machine(servers) + "\n";
    match rows.iter().find_map(|row| row.rtt).map(humantime::format_duration) {
        Some(rtt) => writeln!(
            text,
            "The round-trip time is {rtt}. No target is judged, because each is set for its row's own round-trip time.\n"
        )?,
        None => writeln!(text, "{}", summary(&rows))?,
    }
    let (skipped, measured): (Vec<_>, Vec<_>) = rows.iter().partition(|row| row.is_skipped());
    for row in &skipped {
        writeln!(text, "- {} is skipped: {}.", row.name, row.what)?;
    }
    if !skipped.is_empty() {
        text.push('\n');
    }
    for row in measured {
        text.push_str(&table(row));
        text.push('\n');
    }
    print!("{text}");
    let path = folder.join("table.md");
    fs::write(&path, text.trim_end().to_owned() + "\n").with_context(|| format!("cannot write {}", path.display()))?;
    println!("This is {}; the distributions are beside it.", path.display());
    Ok(())
}
