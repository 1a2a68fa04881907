//! A hand-written lock on the redis crate, as the Redis documentation describes it.

use std::future::Future;
use std::time::Duration;

use anyhow::{Result, ensure};
use futures_util::future::join_all;
use redis::IntoConnectionInfo as _;
use redis::aio::MultiplexedConnection;
use redis::io::tcp::TcpSettings;
use uuid::Uuid;

use super::{Client, TTL, name};

const RELEASE: &str = "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) end return 0";
const POLL: Duration = Duration::from_millis(10);

/// A lock on a single server.
#[derive(Clone)]
pub(crate) struct Raw {
    connection: MultiplexedConnection,
    /// The SHA-1 hash of the release script.
    release: String,
}

/// Redlock, which waits for the replies of all servers.
#[derive(Clone)]
pub(crate) struct RawMajority(Vec<Raw>);

/// Disables Nagle's algorithm if there is a round-trip time. It would cost concurrent requests an
/// extra round trip, and make the comparison unfair.
async fn connect(url: &str, rtt: Duration) -> Result<MultiplexedConnection> {
    let settings = TcpSettings::default().set_nodelay(!rtt.is_zero());
    let client = redis::Client::open(url.into_connection_info()?.set_tcp_settings(settings))?;
    Ok(client.get_multiplexed_async_connection().await?)
}

impl Raw {
    pub(crate) async fn open(url: &str, rtt: Duration) -> Result<Raw> {
        let mut connection = connect(url, rtt).await?;
        let release = redis::cmd("SCRIPT")
            .arg("LOAD")
            .arg(RELEASE)
            .query_async(&mut connection)
            .await?;
        Ok(Raw { connection, release })
    }

    async fn set(&self, key: &str, token: &str) -> redis::RedisResult<bool> {
        let mut command = redis::cmd("SET");
        command
            .arg(key)
            .arg(token)
            .arg("NX")
            .arg("PX")
            .arg(TTL.as_millis() as u64);
        let reply: Option<String> = command.query_async(&mut self.connection.clone()).await?;
        Ok(reply.is_some())
    }

    async fn delete(&self, key: &str, token: &str) -> redis::RedisResult<bool> {
        let mut command = redis::cmd("EVALSHA");
        command.arg(&self.release).arg(1).arg(key).arg(token);
        command.query_async(&mut self.connection.clone()).await
    }
}

impl Client for Raw {
    async fn cycle(&self, key: u32) -> Result<()> {
        let (key, token) = (name(key), Uuid::new_v4().to_string());
        ensure!(self.set(&key, &token).await?, "{key} is not free");
        ensure!(self.delete(&key, &token).await?, "{key} was not ours");
        Ok(())
    }

    async fn enter<B: Future<Output = ()> + Send>(&self, key: u32, body: B) -> Result<()> {
        let (key, token) = (name(key), Uuid::new_v4().to_string());
        while !self.set(&key, &token).await? {
            tokio::time::sleep(POLL).await;
        }
        body.await;
        ensure!(self.delete(&key, &token).await?, "{key} was not ours");
        Ok(())
    }
}

impl RawMajority {
    pub(crate) async fn open(urls: &[String], rtt: Duration) -> Result<RawMajority> {
        let mut servers = Vec::new();
        for url in urls {
            servers.push(Raw::open(url, rtt).await?);
        }
        Ok(RawMajority(servers))
    }

    fn enough(&self, replies: &[redis::RedisResult<bool>]) -> bool {
        let granted = replies.iter().filter(|reply| matches!(reply, Ok(true))).count();
        granted > self.0.len() / 2
    }
}

impl Client for RawMajority {
    async fn cycle(&self, key: u32) -> Result<()> {
        let (key, token) = (name(key), Uuid::new_v4().to_string());
        let granted = join_all(self.0.iter().map(|server| server.set(&key, &token))).await;
        ensure!(self.enough(&granted), "{key}: no majority");
        let released = join_all(self.0.iter().map(|server| server.delete(&key, &token))).await;
        ensure!(self.enough(&released), "{key}: no majority had it");
        Ok(())
    }

    async fn enter<B: Future<Output = ()> + Send>(&self, key: u32, body: B) -> Result<()> {
        body.await;
        self.cycle(key).await
    }
}
