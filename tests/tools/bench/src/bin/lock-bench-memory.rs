//! Counts the bytes on the heap for each lease, or for each waiting call:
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

/// Count the bytes on the heap for each lease, or for each waiting call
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
