//! Distributed locks for async functions.
//!
#![doc = include_str!("../README.md")]
//!
//! # Guide
//!
//! The [`guide`] module lists all pages. Start with one of these:
//!
//! - [`guide::attribute`]: all options of [`distributed_lock`], and its errors
//! - [`guide::choosing`]: which lock for which task
//! - [`guide::servers`]: the URLs of all kinds of servers
//! - [`guide::production`]: a checklist
//! - [`guide::troubleshooting`]: error messages, log lines and symptoms, and how to fix them
//!
//! # Features
//!
//! | feature | default | what it adds |
//! | --- | --- | --- |
//! | `macros` | yes | the attribute [`distributed_lock`] |
//! | `redis` | yes | URLs of Redis and Valkey, with Sentinel, Cluster and Redlock: [`guide::servers`] |
//! | `once` | yes | the option `once`, for idempotency keys; `queue` and `postgres` include it: [`guide::lock_modes`] |
//! | `queue` | yes | `on_conflict = "queue"`, with the module [`jobs`]: [`guide::jobs`] |
//! | `serde` | yes | `Serialize` and `Deserialize` for [`Key`] and [`Fence`] |
//! | `cron` | no | `LockRequest::cron`, for periodic jobs with a cron expression: [`guide::periodic_jobs`] |
//! | `axum`, `actix-web`, `tonic` | no | [`LockError`] as a response or a status: [`guide::web_services`] |
//! | `tower` | no | `ShieldLayer`; `axum` and `tonic` include it: [`guide::web_services`] |
//! | `metrics` | no | metrics through the `metrics` crate: [`guide::operating`] |
//! | `postgres` | no | URLs with `postgres://`, and transactions that are tied to a lease: [`guide::postgres`] |
//! | `sqlx` | no | `TiedTransaction` and `sqlx_pool`, for sqlx 0.8 and 0.9; includes `postgres`: [`guide::transactions`] |
//! | `conformance` | no | a test suite for your own [`LockStore`](store::LockStore): [`guide::stores`] |
//! | `tls-ring`, `tls-aws-lc-rs`, `tls` | no | TLS, for URLs with `rediss://` or `sslmode`. The first two include a crypto provider; `tls`, which `postgres` enables, does not: [`guide::servers`] |
#![cfg_attr(docsrs, feature(doc_cfg))]
#![cfg_attr(
    test,
    allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests may panic")
)]

mod acquire;
#[cfg(feature = "__admin")]
#[doc(hidden)]
pub mod admin;
#[cfg_attr(
    not(all(feature = "queue", feature = "redlock", feature = "postgres")),
    allow(
        dead_code,
        unused_imports,
        reason = "some items are used only by job workers, or by one backend"
    )
)]
mod backend;
#[cfg_attr(
    not(feature = "redis"),
    allow(dead_code, reason = "some items are used only by Redis")
)]
mod background;
mod builder;
mod call;
mod context;
mod duration;
mod election;
#[cfg(feature = "once")]
mod encoding;
mod error;
mod fence;
mod guard;
#[cfg(any(doc, doctest))]
pub mod guide;
mod holder;
#[cfg(feature = "queue")]
mod job_settings;
#[cfg(feature = "queue")]
pub mod jobs;
mod key;
mod key_validation;
mod lease;
mod manager;
#[cfg(feature = "once")]
mod once;
mod options;
#[cfg(feature = "postgres")]
pub mod postgres;
mod request;
mod response;
mod shield;
pub mod store;
mod sync;
mod telemetry;

pub use backend::net::tls::Tls;
pub use builder::LockManagerBuilder;
pub use call::return_type::Skipped;
pub use election::campaign::Leadership;
pub use error::{LockError, LostReason};
pub use fence::Fence;
pub use guard::LockGuard;
pub use holder::{Holder, WaitingProcess};
pub use key::Key;
pub use lease::Lease;
pub use lease::reentrancy::current;
/// Runs an async function under a distributed lock.
///
/// ```standalone_crate
/// use lock_runtime::{LockError, LockManager, distributed_lock};
///
/// #[distributed_lock(key = "order:<id>", ttl = "10s", on_conflict = "retry")]
/// async fn ship(id: u64) -> Result<String, LockError> {
///     // For each order, this runs on one machine at a time.
///     Ok(format!("order {id} is on its way"))
/// }
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), LockError> {
/// LockManager::in_memory().install()?;
/// assert_eq!(ship(42).await?, "order 42 is on its way");
/// # Ok(())
/// # }
/// ```
///
#[cfg(feature = "macros")]
pub use lock_macros::distributed_lock;
pub use manager::LockManager;
pub use manager::holder_stream::Holders;
pub use manager::thread_default::DefaultGuard;
pub use request::LockRequest;
#[cfg(feature = "tower")]
pub use shield::layer::{ShieldLayer, ShieldService};
pub use shield::{Shield, shield};

/// A simulated network, for deterministic tests that run the real client.
#[cfg(feature = "__simulation")]
#[doc(hidden)]
pub mod simulation {
    pub use crate::backend::net::stream::{Connecting, Network, Stream};
}

/// Items used by the attribute's generated code. Not a public API: they may change in any version.
#[doc(hidden)]
pub mod __private {
    pub use crate::call::annotated::{BodyOutcome, Call, Complete, call, call_or_skip};
    pub use crate::call::key_list::{KeyList, keys};
    pub use crate::call::key_template::{IntoKey, KeyValue, ManagerRef, Template, key};
    pub use crate::call::return_type::{
        CarriesLockError, Fallible, FallibleOrSkipped, Lockable, Returns, Skippable, convert, failed, never, returns,
        returns_by, returns_or_skips, returns_or_skips_by,
    };
    #[cfg(feature = "queue")]
    pub use crate::jobs::private as queue;
    #[cfg(feature = "once")]
    pub use crate::once::ResultCodec;
    #[cfg(feature = "once")]
    pub use crate::once::attribute::{Cacheable, Once, result_codec};
    #[cfg(feature = "once")]
    pub use crate::once::record::{Fingerprint, fingerprint};
    pub use crate::options::CallOptions;
}
