//! This library, with and without the attribute.

use std::future::Future;
use std::hint::black_box;

use anyhow::Result;
use lock_runtime::{LockError, LockManager, LockRequest, distributed_lock};

use super::{Client, TTL, name};
use crate::protocol::Kind;

/// Annotated functions on the installed manager.
#[derive(Clone)]
pub(crate) struct Ours;

#[distributed_lock(key = "bench:<key>", ttl = "10s")]
async fn annotated(key: u32) -> Result<(), LockError> {
    black_box(key);
    Ok(())
}

#[distributed_lock(key = "bench:<key>", ttl = "10s", on_conflict = "retry", wait = "120s")]
async fn contended<B: Future<Output = ()> + Send>(key: u32, body: B) -> Result<(), LockError> {
    black_box(key);
    body.await;
    Ok(())
}

/// Returns a Redis URL for one server, and a Redlock URL for several.
fn url(servers: &[String]) -> String {
    match servers {
        [one] => one.clone(),
        several => {
            let addresses: Vec<_> = several.iter().map(|url| url.trim_start_matches("redis://")).collect();
            format!("redlock://{}", addresses.join(","))
        }
    }
}

pub(crate) async fn manager(servers: &[String], hand_off: bool) -> Result<LockManager> {
    // An empty namespace gives the same key names as the other libraries use. No polling client
    // competes here, so the lock need not be left free for one.
    let builder = LockManager::builder()
        .url(url(servers))
        .namespace("")
        .turns_for_pollers(false);
    Ok(builder.hand_off(hand_off).connect().await?)
}

impl Ours {
    pub(crate) async fn open(servers: &[String], hand_off: bool) -> Result<Ours> {
        manager(servers, hand_off).await?.install()?;
        Ok(Ours)
    }
}

impl Client for Ours {
    async fn cycle(&self, key: u32) -> Result<()> {
        Ok(annotated(key).await?)
    }

    async fn enter<B: Future<Output = ()> + Send>(&self, key: u32, body: B) -> Result<()> {
        Ok(contended(key, body).await?)
    }
}

pub(crate) const PERMITS: u32 = 4;

/// Acquires guards without the attribute. `kind` selects the lock mode.
#[derive(Clone)]
pub(crate) struct Guards {
    manager: LockManager,
    kind: Kind,
}

impl Guards {
    pub(crate) async fn open(servers: &[String], kind: Kind) -> Result<Guards> {
        let manager = manager(servers, true).await?;
        Ok(Guards { manager, kind })
    }

    fn request(&self, key: u32) -> LockRequest {
        let key = if self.kind == Kind::OursSharedKey { 0 } else { key };
        let request = self
            .manager
            .lock(name(key))
            .ttl(TTL)
            .wait(std::time::Duration::from_secs(120));
        match self.kind {
            Kind::OursByHand => request,
            Kind::OursWithPermits => request.permits(PERMITS),
            _ => request.shared(),
        }
    }
}

impl Client for Guards {
    async fn cycle(&self, key: u32) -> Result<()> {
        self.enter(key, async {}).await
    }

    async fn enter<B: Future<Output = ()> + Send>(&self, key: u32, body: B) -> Result<()> {
        let guard = self.request(key).acquire().await?;
        body.await;
        Ok(guard.release().await?)
    }
}
