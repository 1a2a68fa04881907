//! Row `in-process`: one task takes and gives back locks of `memory://` that nobody else wants, a
//! hundred names in turn.

use std::hint::black_box;
use std::time::Instant;

use anyhow::{Context, Result};
use lock_runtime::{LockError, LockManager, distributed_lock};
use tokio::runtime::Builder;

use crate::bench::{Bench, Measured};
use crate::report::Row;

const NAME: &str = "in-process";
const ANNOTATED: &str = "annotated";
const BY_HAND: &str = "acquire and release";

#[distributed_lock(key = "order:<id>", manager = locks)]
async fn annotated(locks: &LockManager, id: u64) -> Result<u64, LockError> {
    Ok(black_box(id))
}

async fn calls(variant: &'static str, count: u64) -> Result<()> {
    let locks = LockManager::in_memory();
    for number in 0..count {
        let id = number % 100;
        if variant == ANNOTATED {
            annotated(&locks, id).await?;
        } else {
            locks.lock(format!("order:{id}")).acquire().await?.release().await?;
        }
    }
    Ok(())
}

/// Measures the row.
pub(crate) fn run(bench: &Bench) -> Result<()> {
    if !bench.wants_serverless(NAME)? {
        return Ok(());
    }
    let (rounds, count) = bench.size((7, 100_000), (3, 20_000));
    let mut row = Row::new(9, NAME, "uncontended call on memory://, multi-thread runtime").figures(&[("mean", "µs")]);
    let runtime = Builder::new_multi_thread().enable_all().build().context("a runtime")?;
    bench.rounds(&mut row, rounds, &[ANNOTATED, BY_HAND], |variant| {
        let began = Instant::now();
        runtime.block_on(runtime.spawn(calls(variant, count)))??;
        let mean = began.elapsed().as_secs_f64() * 1e6 / count as f64;
        Ok(Measured::of(&[("mean", mean)]))
    });
    bench.finish(row)
}
