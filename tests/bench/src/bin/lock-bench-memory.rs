//! Counts the bytes on the heap for each lease, for each waiting call, or after a burst:
//! `lock-bench-memory leases <url> <count>`.

use std::alloc::System;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use clap::{Parser, ValueEnum};
use lock_runtime::LockManager;
use stats_alloc::{INSTRUMENTED_SYSTEM, StatsAlloc};
use tokio::task::JoinSet;
use tokio::time::sleep;

#[global_allocator]
static HEAP: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

/// Count the bytes on the heap for each lease, for each waiting call, or after a burst
#[derive(Parser)]
struct Flags {
    what: What,
    url: String,
    count: usize,
}

#[derive(Clone, Copy, ValueEnum)]
enum What {
    Leases,
    Waiters,
    Burst,
}

fn used() -> f64 {
    let stats = HEAP.stats();
    stats.bytes_allocated as f64 - stats.bytes_deallocated as f64
}

#[tokio::main(worker_threads = 2)]
async fn main() -> Result<()> {
    let Flags { what, url, count } = Flags::parse();
    let locks = LockManager::connect(url).await?;
    let bytes = match what {
        What::Leases => leases(&locks, count).await?,
        What::Waiters => waiters(&locks, count).await?,
        What::Burst => return burst(&locks, count).await,
    };
    println!("{}", bytes / count as f64);
    Ok(())
}

/// Returns the heap's size once it is stable, so that requests in flight do not count.
async fn settled() -> f64 {
    let (began, mut before) = (Instant::now(), used());
    loop {
        sleep(Duration::from_millis(50)).await;
        let now = used();
        if (now - before).abs() < 1_000.0 || began.elapsed() > Duration::from_secs(5) {
            return now;
        }
        before = now;
    }
}

async fn leases(locks: &LockManager, count: usize) -> Result<f64> {
    let mut held = Vec::with_capacity(count);
    held.push(locks.lock("first").acquire().await?);
    let before = settled().await;
    for number in 1..count {
        held.push(locks.lock(format!("order:{number}")).acquire().await?);
    }
    Ok(settled().await - before)
}

async fn waiters(locks: &LockManager, count: usize) -> Result<f64> {
    let wait = Duration::from_secs(600);
    let guard = locks.lock("order").acquire().await?;
    let mut all = JoinSet::new();
    let waits = |locks: LockManager| async move { locks.lock("order").wait(wait).acquire().await.map(drop) };
    all.spawn(waits(locks.clone()));
    let before = settled().await;
    for _ in 1..count {
        all.spawn(waits(locks.clone()));
    }
    let bytes = settled().await - before;
    guard.release().await?;
    while let Some(ended) = all.join_next().await {
        ended.context("a task")??;
    }
    Ok(bytes)
}

/// Runs a burst of calls. Prints the heap growth in bytes, and the ratio of the latency after the
/// burst to the latency before it.
async fn burst(locks: &LockManager, count: usize) -> Result<()> {
    let (latency_before, before) = (median_latency(locks).await?, settled().await);
    let call = |number: usize| {
        let request = match number % 5 {
            0 => locks.lock(format!("order:{number}")),
            1 => locks.lock("hot"),
            2 => locks.lock("read").shared(),
            3 => locks.lock("limited").permits(30),
            _ => locks.lock_all([format!("order:{number}"), "common".to_owned()]),
        };
        request.wait(Duration::from_secs(1)).run(async {})
    };
    for outcome in (0..count).map(call).collect::<JoinSet<_>>().join_all().await {
        match outcome {
            Err(error) if !error.is_conflict() && !error.is_unavailable() => return Err(error.into()),
            _ => {}
        }
    }
    let bytes = settled().await - before;
    println!(
        "{bytes} {}",
        median_latency(locks).await?.div_duration_f64(latency_before)
    );
    Ok(())
}

async fn median_latency(locks: &LockManager) -> Result<Duration> {
    let mut times = Vec::new();
    for _ in 0..1_000 {
        let began = Instant::now();
        locks.lock("hot").acquire().await?.release().await?;
        times.push(began.elapsed());
    }
    times.sort_unstable();
    Ok(times[times.len() / 2])
}
