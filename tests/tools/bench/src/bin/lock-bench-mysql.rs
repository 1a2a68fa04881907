//! The scenario `store-mysql` compares `lock-mysql` with `GET_LOCK` and `RELEASE_LOCK`, at a
//! round-trip time of 20 ms.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use futures_util::future::try_join_all;
use futures_util::{StreamExt, TryStreamExt, stream};
use lock_mysql::MySqlStore;
use lock_runtime::LockManager;
use lock_tests::Proxy;
use lock_tests::mysql::{MySqlServer, url};
use sqlx::{Connection, MySqlConnection, MySqlPool};
use tokio::time::sleep;

const RTT: Duration = Duration::from_millis(20);
const ROUNDS: usize = 41;
const DURATION: Duration = Duration::from_secs(5);

#[tokio::main]
async fn main() -> Result<()> {
    let server = MySqlServer::start();
    let proxy = Proxy::with_rtt(server.port(), RTT);
    let url = url(proxy.port());
    held_leases(&url).await?;
    single_calls(&url).await?;
    throughput(&url, "a busy key, 8 tasks in 4 clients", 4, 8, |_| "busy".to_owned()).await?;
    throughput(&url, "64 tasks with their own keys", 1, 64, |task| {
        format!("key:{task}")
    })
    .await
}

/// This must run first, because it reads the server's peak of connections.
async fn held_leases(url: &str) -> Result<()> {
    let (locks, ttl) = (manager(url).await?, Duration::from_secs(10));
    let acquires = stream::iter(0..1_000).map(|number| locks.lock(format!("held:{number}")).ttl(ttl).acquire());
    let guards: Vec<_> = acquires.buffer_unordered(128).try_collect().await?;
    sleep(ttl).await;
    let lost = guards
        .iter()
        .filter(|guard| guard.lease().remaining().is_zero())
        .count();
    drop(guards);
    locks.shutdown(ttl).await;
    let peak = sqlx::query_as("SHOW STATUS LIKE 'Max_used_connections'");
    let (_, peak): (String, String) = peak.fetch_one(&mut MySqlConnection::connect(url).await?).await?;
    println!("store-mysql, 1,000 held leases: at most {peak} connections, {lost} leases lost");
    Ok(())
}

async fn single_calls(url: &str) -> Result<()> {
    let (locks, pool) = (manager(url).await?, MySqlPool::connect(url).await?);
    let mut kept = MySqlConnection::connect(url).await?;
    let mut rounds = Vec::new();
    for _ in 0..ROUNDS {
        rounds.push([
            time(our_call(&locks, "free")).await?,
            time(pooled_call(&pool, "free")).await?,
            time(async {
                pooled_call(&pool, "free").await?;
                // The pool pings the connection in a task, before anyone may use it again.
                while pool.num_idle() < pool.size() as usize {
                    tokio::task::yield_now().await;
                }
                Ok(())
            })
            .await?,
            time(their_call(&mut kept, "free")).await?,
        ]);
    }
    let median = |figure: &dyn Fn(&[f64; 4]) -> f64| {
        let mut values: Vec<_> = rounds.iter().map(figure).collect();
        values.sort_by(f64::total_cmp);
        values[ROUNDS / 2]
    };
    for (peer, index) in [
        ("through the default pool, until the caller goes on", 1),
        ("through the default pool, until the connection is free", 2),
        ("on a kept connection", 3),
    ] {
        println!(
            "store-mysql, an uncontended call: lock-mysql {:.1} ms, GET_LOCK {peer} {:.1} ms, ratio {:.2}",
            median(&|round| round[0]),
            median(&|round| round[index]),
            median(&|round| round[0] / round[index]),
        );
    }
    Ok(())
}

async fn throughput(url: &str, what: &str, clients: usize, tasks: usize, key: fn(usize) -> String) -> Result<()> {
    let managers = try_join_all((0..clients).map(|_| manager(url))).await?;
    let ours = rate(tasks, async |task| {
        our_call(&managers[task % clients], &key(task)).await
    })
    .await?;
    let pools = try_join_all((0..clients).map(|_| MySqlPool::connect(url))).await?;
    let theirs = rate(tasks, async |task| {
        pooled_call(&pools[task % clients], &key(task)).await
    })
    .await?;
    println!("store-mysql, {what}: lock-mysql {ours:.0} calls/s, GET_LOCK through the default pool {theirs:.0}");
    Ok(())
}

async fn manager(url: &str) -> Result<LockManager> {
    let store = MySqlStore::connect(url).await?;
    Ok(LockManager::builder().store(store).connect().await?)
}

async fn our_call(locks: &LockManager, key: &str) -> Result<()> {
    Ok(locks.lock(key).wait_forever().run(async {}).await?)
}

async fn pooled_call(pool: &MySqlPool, key: &str) -> Result<()> {
    their_call(&mut *pool.acquire().await?, key).await
}

async fn their_call(connection: &mut MySqlConnection, key: &str) -> Result<()> {
    for statement in ["SELECT GET_LOCK(?, 60)", "SELECT RELEASE_LOCK(?)"] {
        let answer: i64 = sqlx::query_scalar(statement)
            .bind(key)
            .fetch_one(&mut *connection)
            .await?;
        ensure!(answer == 1, "{statement} returned {answer}");
    }
    Ok(())
}

/// Returns the milliseconds that `call` takes.
async fn time(call: impl Future<Output = Result<()>>) -> Result<f64> {
    let began = Instant::now();
    call.await?;
    Ok(began.elapsed().as_secs_f64() * 1e3)
}

/// Returns the calls per second of all tasks together.
async fn rate(tasks: usize, call: impl AsyncFn(usize) -> Result<()>) -> Result<f64> {
    // This opens the connections.
    try_join_all((0..tasks).map(|task| call(task))).await?;
    let began = Instant::now();
    let repeat = async |task| {
        let mut calls = 0.0;
        while began.elapsed() < DURATION {
            call(task).await?;
            calls += 1.0;
        }
        anyhow::Ok(calls)
    };
    let calls: f64 = try_join_all((0..tasks).map(repeat)).await?.iter().sum();
    Ok(calls / began.elapsed().as_secs_f64())
}
