//! The locks on Redis that an uncontended call is compared with.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use uuid::Uuid;

pub(crate) const BY_HAND: &str = "hand-written";
pub(crate) const RSLOCK: &str = "rslock";

const TTL: Duration = Duration::from_secs(10);
const RELEASE: &str = "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) end return 0";

/// Returns the mean time in which `peer` acquires and releases a free lock.
#[tokio::main(flavor = "current_thread")]
pub(crate) async fn time(peer: &str, url: String) -> Result<Duration> {
    if peer == RSLOCK {
        let manager = rslock::LockManager::new(vec![url]);
        return mean(async || {
            manager.unlock(&manager.lock("bench", TTL).await?).await;
            Ok(())
        })
        .await;
    }
    let mut connection = redis::Client::open(url)?.get_multiplexed_async_connection().await?;
    let release = redis::Script::new(RELEASE);
    mean(async || {
        let token = Uuid::new_v4().to_string();
        let mut set = redis::cmd("SET");
        set.arg(("bench", &token, "NX", "PX", TTL.as_millis() as u64));
        let is_acquired: bool = set.query_async(&mut connection).await?;
        let is_released: bool = release.key("bench").arg(&token).invoke_async(&mut connection).await?;
        ensure!(is_acquired && is_released, "another client has the lock");
        Ok(())
    })
    .await
}

async fn mean(mut cycle: impl AsyncFnMut() -> Result<()>) -> Result<Duration> {
    const CYCLES: u32 = 25;
    // The first cycle connects, and loads the script.
    cycle().await?;
    let began = Instant::now();
    for _ in 0..CYCLES {
        cycle().await?;
    }
    Ok(began.elapsed() / CYCLES)
}
