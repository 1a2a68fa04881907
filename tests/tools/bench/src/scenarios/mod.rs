//! The scenarios, in the order of BENCHMARKS.md.

mod busy;
mod calls;
mod fleet;
mod jobs;
mod memory;
mod nearby;
mod payment;

use anyhow::Result;
use lock_test_postgres::PostgresServer;

use crate::bench::Bench;

pub(crate) fn redis(bench: &Bench) -> Result<()> {
    calls::redis(bench)?;
    nearby::redis(bench)?;
    busy::redis(bench)?;
    jobs::redis(bench)?;
    fleet::redis(bench)?;
    memory::run(bench)
}

pub(crate) fn postgres(bench: &Bench) -> Result<()> {
    let major = PostgresServer::start().sql("SHOW server_version_num").parse::<u32>()? / 10_000;
    calls::postgres(bench, major)?;
    nearby::postgres(bench, major)?;
    payment::run(bench, major)?;
    busy::postgres(bench, major)?;
    jobs::postgres(bench, major)?;
    fleet::postgres(bench)
}
