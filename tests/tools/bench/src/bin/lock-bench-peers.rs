//! The locks on Redis that uncontended calls are compared with. This program speaks the protocol of
//! `lock-bench-calls`, and its argument names the lock. The hand-written one is a semaphore, if the
//! call allows several holders.

#[path = "lock-bench-calls/closed_loop.rs"]
mod closed_loop;
#[path = "lock-bench-calls/protocol.rs"]
#[allow(dead_code, reason = "only `Plan`, `Call` and `Measurement` are needed")]
mod protocol;

use std::sync::LazyLock;
use std::time::Duration;

use anyhow::{Result, ensure};
use redis::aio::MultiplexedConnection;
use redis::io::tcp::TcpSettings;
use redis::{IntoConnectionInfo as _, Script};
use uuid::Uuid;

use self::closed_loop::{WARM_UP, read_line, wait_for_driver};
use self::protocol::{Call, Plan};

const TTL: Duration = Duration::from_secs(10);
static RELEASE: LazyLock<Script> = LazyLock::new(|| {
    Script::new("if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) end return 0")
});

const PERMITS: u32 = 100;
/// The usual semaphore: a sorted set of holders, scored by their expiry. It has no fencing tokens
/// and no wait queue.
static TAKE_PERMIT: LazyLock<Script> = LazyLock::new(|| {
    Script::new(
        "local time = redis.call('time')
        local now = time[1] * 1000 + math.floor(time[2] / 1000)
        redis.call('zremrangebyscore', KEYS[1], '-inf', now)
        if redis.call('zcard', KEYS[1]) >= tonumber(ARGV[3]) then return 0 end
        redis.call('zadd', KEYS[1], now + ARGV[2], ARGV[1])
        return redis.call('pexpire', KEYS[1], ARGV[2])",
    )
});

#[tokio::main]
async fn main() -> Result<()> {
    // Spawn a task, because on the main thread every reply would cost an extra thread wake-up.
    tokio::spawn(run()).await?
}

async fn run() -> Result<()> {
    let plan: Plan = serde_json::from_str(&read_line()?)?;
    if std::env::args().any(|argument| argument == "rslock") {
        let manager = &*Box::leak(Box::new(rslock::LockManager::new(vec![plan.url.clone()])));
        return measure(&plan, move |id| with_rslock(manager, id)).await;
    }
    // With Nagle's algorithm, a request would wait for the replies to earlier ones.
    let settings = TcpSettings::default().set_nodelay(true);
    let client = redis::Client::open(plan.url.as_str().into_connection_info()?.set_tcp_settings(settings))?;
    let connection = client.get_multiplexed_async_connection().await?;
    match plan.call {
        Call::Permits | Call::Shared => measure(&plan, move |id| semaphore_by_hand(connection.clone(), id)).await,
        Call::PermitsOfOneKey | Call::SharedOneKey => {
            measure(&plan, move |_| semaphore_by_hand(connection.clone(), 0)).await
        }
        _ => measure(&plan, move |id| lock_by_hand(connection.clone(), id)).await,
    }
}

async fn measure<F>(plan: &Plan, call: impl Fn(u64) -> F + Clone + Send + 'static) -> Result<()>
where
    F: Future<Output = Result<()>> + Send,
{
    closed_loop::run(4, WARM_UP, call.clone()).await;
    wait_for_driver()?;
    let measurement = closed_loop::run(plan.tasks, plan.time, call).await;
    println!("{}", serde_json::to_string(&measurement)?);
    Ok(())
}

async fn with_rslock(manager: &rslock::LockManager, id: u64) -> Result<()> {
    let lock = manager.lock(format!("own:{id}").as_str(), TTL).await?;
    manager.unlock(&lock).await;
    Ok(())
}

async fn lock_by_hand(mut connection: MultiplexedConnection, id: u64) -> Result<()> {
    let (key, token) = (format!("own:{id}"), Uuid::new_v4().to_string());
    let mut set = redis::cmd("SET");
    set.arg((&key, &token, "NX", "PX", TTL.as_millis() as u64));
    let is_acquired: bool = set.query_async(&mut connection).await?;
    let is_released: bool = RELEASE.key(&key).arg(&token).invoke_async(&mut connection).await?;
    ensure!(is_acquired && is_released, "another client has the lock");
    Ok(())
}

async fn semaphore_by_hand(mut connection: MultiplexedConnection, id: u64) -> Result<()> {
    let key = format!("permits:{id}");
    let token = Uuid::new_v4().to_string();
    let mut take = TAKE_PERMIT.key(&key);
    take.arg((&token, TTL.as_millis() as u64, PERMITS));
    let is_acquired: bool = take.invoke_async(&mut connection).await?;
    let is_released: bool = redis::cmd("ZREM")
        .arg((&key, &token))
        .query_async(&mut connection)
        .await?;
    ensure!(is_acquired && is_released, "the semaphore has no free permit");
    Ok(())
}
