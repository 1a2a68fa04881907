//! Annotated functions with many different signatures and options.

use locks::{LockError, LockManager, LostReason, distributed_lock};
use std::sync::Arc;
use std::time::Duration;

/// A type with annotated methods.
#[derive(Debug, Clone)]
pub struct Shop {
    id: u64,
    locks: LockManager,
}

/// Sets many options at once.
///
/// # Errors
///
/// Fails if the lock cannot be acquired.
#[distributed_lock(
    key = "order:<id>", ttl = "10s", on_conflict = "retry", wait = "1s", backoff = "1ms..2ms", renew = "2s",
    max_hold = "1m", hold_at_least = "1s", compensate = refund(id, &reason), reentrant, crate = ::locks
)]
pub async fn ship(id: u64) -> Result<u64, LockError> {
    std::future::ready(()).await;
    return Ok(id);
}

/// The compensation for `ship`.
///
/// # Errors
///
/// Never.
async fn refund(id: u64, reason: &LostReason) -> Result<u64, LockError> {
    let _reason = std::future::ready(reason).await;
    return Ok(id);
}

/// Uses options that are evaluated at run time.
///
/// # Errors
///
/// Fails if the lock cannot be acquired.
#[distributed_lock(
    key = "settings", ttl = ttl, on_conflict = "retry", wait = ttl * 2, renew = ttl / 4, max_hold = ttl * 4,
    hold_at_least = ttl, error = |error| return error.to_string(), crate = ::locks
)]
pub async fn settings(ttl: Duration) -> Result<Duration, String> {
    return Ok(std::future::ready(ttl).await);
}

/// Uses keys and permits that are evaluated at run time.
///
/// # Errors
///
/// Fails if the locks cannot be acquired.
#[distributed_lock(keys = tables, permits = limit, crate = ::locks)]
pub async fn export(tables: &[String], limit: u32) -> Result<usize, LockError> {
    return Ok(std::future::ready(tables.len()).await);
}

/// Takes its keys from an iterator.
///
/// # Errors
///
/// Fails if the locks cannot be acquired.
#[distributed_lock(keys = ids.iter().map(|id| return format!("order:{id}")), crate = ::locks)]
pub async fn ship_all(ids: &[u64]) -> Result<usize, LockError> {
    return Ok(std::future::ready(ids.len()).await);
}

/// Converts the lock error with a function.
///
/// # Errors
///
/// Fails if the lock cannot be acquired.
#[distributed_lock(key = "error", on_conflict = "retry", wait = "forever", error = refused, crate = ::locks)]
pub async fn error() -> Result<(), std::io::Error> {
    return std::future::ready(Ok(())).await;
}

fn refused(error: LockError) -> std::io::Error {
    return std::io::Error::other(error);
}

/// Has a body of one expression, without an `.await`.
///
/// # Errors
///
/// Fails if the lock cannot be acquired.
#[distributed_lock(key = "order", on_conflict = "skip", crate = locks)]
#[allow(clippy::unused_async)]
pub async fn one() -> Result<(), LockError> {
    return Ok(());
}

/// Has parameters with every kind of pattern.
///
/// # Errors
///
/// Fails if the lock cannot be acquired.
#[distributed_lock(key = "<a>:<r#type>", compensate = nothing(), crate = ::locks)]
#[allow(clippy::too_many_arguments)]
pub async fn parameters(
    (a, _): (u8, String),
    _: String,
    _unused: Vec<u8>,
    mut list: Vec<u8>,
    r#type: &str,
    (): (),
    [mut first, ..]: [u8; 2],
    #[cfg(target_os = "none")] missing: NoSuchType,
    #[cfg(not(target_os = "none"))] (there, _): (u8, String),
) -> Result<Vec<u8>, LockError> {
    std::future::ready(()).await;
    first += a;
    list.push(first);
    list.extend(r#type.bytes());
    list.push(there);
    return Ok(list);
}

/// The compensation for `parameters`.
///
/// # Errors
///
/// Never.
async fn nothing() -> Result<Vec<u8>, LockError> {
    std::future::ready(()).await;
    return Ok(Vec::new());
}

/// Has generics and lifetimes, and returns `impl Trait`.
///
/// # Errors
///
/// Fails if the lock cannot be acquired.
#[distributed_lock(key = name.to_owned(), crate = ::locks)]
pub async fn generic<'a, T: Clone + Send + Sync, F: Fn(&T) + Send>(
    name: &'a str,
    list: &'a [T],
    each: F,
) -> Result<impl Iterator<Item = &'a T> + use<'a, T, F>, LockError> {
    let _name = std::future::ready(name).await;
    list.iter().for_each(&each);
    return Ok(list.iter());
}

impl Shop {
    /// Takes `&self`.
    ///
    /// # Errors
    ///
    /// Fails if the lock cannot be acquired.
    #[distributed_lock(key = "shop:<self.id>", manager = self.locks, crate = ::locks)]
    pub async fn shared(&self) -> Result<u64, LockError> {
        std::future::ready(()).await;
        return Ok(self.id);
    }

    /// Takes `&mut self`.
    ///
    /// # Errors
    ///
    /// Fails if the lock cannot be acquired.
    #[distributed_lock(key = "shop:<self.id>", crate = ::locks)]
    pub async fn exclusive(&mut self) -> Result<&mut Self, LockError> {
        std::future::ready(()).await;
        self.id += 1;
        return Ok(self);
    }

    /// Takes `self` by value.
    ///
    /// # Errors
    ///
    /// Fails if the lock cannot be acquired.
    #[distributed_lock(key = "shop:<self.id>", compensate = self.undo(), crate = ::locks)]
    pub async fn owned(mut self) -> Result<Self, LockError> {
        std::future::ready(()).await;
        self.id += 1;
        return Ok(self);
    }

    /// Takes `self: Arc<Self>`.
    ///
    /// # Errors
    ///
    /// Fails if the lock cannot be acquired.
    #[distributed_lock(key = "shop:<self.id>", crate = ::locks)]
    pub async fn counted(self: Arc<Self>) -> Result<u64, LockError> {
        std::future::ready(()).await;
        return Ok(self.id);
    }

    async fn undo(self) -> Result<Self, LockError> {
        std::future::ready(()).await;
        return Ok(self);
    }
}

/// A trait with boxed futures.
#[async_trait::async_trait]
pub trait Ship {
    /// A required method, whose implementation is annotated.
    async fn ship(&self, id: u64, pair: (String, String), _unused: String) -> Result<String, LockError>;

    /// An annotated default method.
    #[allow(clippy::implicit_return)] // of `#[async_trait]`
    #[distributed_lock(key = "twice:<id>", crate = ::locks)]
    async fn twice(&self, id: u64) -> Result<String, LockError> {
        return self.ship(id, (String::new(), String::new()), String::new()).await;
    }
}

#[async_trait::async_trait]
#[allow(clippy::implicit_return)] // of `#[async_trait]`
impl Ship for Shop {
    #[distributed_lock(key = "ship:<id>:<a>", manager = self.locks, crate = ::locks)]
    async fn ship(&self, id: u64, (a, _): (String, String), _: String) -> Result<String, LockError> {
        let _id = std::future::ready(id).await;
        return Ok(a);
    }
}

macro_rules! made {
    ($(#[$attr:meta])* $name:ident($id:ident), $key:literal, $body:block) => {
        $(#[$attr])*
        #[distributed_lock(key = $key, crate = ::locks)]
        pub async fn $name($id: u64) -> Result<u64, LockError> $body
    };
}

made! {
    /// Is generated by `macro_rules!`.
    ///
    /// # Errors
    ///
    /// Fails if the lock cannot be acquired.
    made(id),
    "made:<id>",
    {
        std::future::ready(()).await;
        return Ok(id);
    }
}
