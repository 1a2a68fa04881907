//! The scenarios, in the order of the table.

mod busy;
mod calls;
mod handoff;

mod memory;
mod one_key;
pub(crate) mod postgres;
mod redlock;
mod renewal;
mod uncontended;

use anyhow::{Context, Result};

use crate::bench::Bench;

pub(crate) use uncontended::own_keys;

/// Runs the scenarios that are not repeated for each Redis version.
pub(crate) fn run(bench: &Bench) -> Result<()> {
    calls::redis(bench)?;
    busy::redis(bench)?;
    uncontended::run(bench)?;

    one_key::run(bench)?;

    uncontended::shared(bench)?;
    handoff::run(bench)?;

    redlock::run(bench)?;
    renewal::run(bench)?;

    memory::run(bench)
}

/// The names of variants, in the order in which they run.
fn names<T>(variants: &[(&'static str, T)]) -> Vec<&'static str> {
    variants.iter().map(|(name, _)| *name).collect()
}

/// The client of the variant with this name.
fn kind<T: Copy>(variants: &[(&'static str, T)], name: &str) -> Result<T> {
    let found = variants.iter().find(|(variant, _)| *variant == name);
    found.map(|(_, kind)| *kind).context("a variant of this scenario")
}
