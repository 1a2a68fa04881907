//! The user guide.
//!
//! | page | contents |
//! | --- | --- |
//! | [`getting_started`] | keys, conflict policies, guards, nested calls, when not to lock |
//! | [`protecting_data`] | **a payment with sqlx**, tied transactions, fencing tokens, idempotency keys |
//! | [`web_services`] | **a locked axum handler**, errors, disconnects, streams, shutdown |
//! | [`lock_modes`] | semaphores, read-write locks, several keys |
//! | [`leaders`] | **a nightly job**, leader election |
//! | [`jobs`] | **webhooks in order**, the job queue and its workers |
//! | [`testing`] | parallel tests, with and without a server |
//! | [`redis`] | URLs, failovers, TLS, permissions |
//! | [`postgres`] | TLS, poolers, the schema |
//! | [`stores`] | etcd, Kubernetes, your own store |
//! | [`production`] | a checklist, sizing, the CLI, logs, metrics |
//! | [`troubleshooting`] | causes and fixes, by symptom |
//! | [`migration`] | from a hand-written lock, advisory locks, Redisson, ShedLock or rslock; cron dialects |
//!
//! The page of [`distributed_lock`] lists the attribute's options and errors.
//!
//! Examples that use sqlx, diesel-async, actix-web or tonic are marked as not tested. Their tests
//! are in `examples/accounts`.

// These imports let the pages link to public items without a full path.
#[cfg(feature = "queue")]
use crate::jobs::*;
use crate::*;

#[doc = include_str!("getting_started.md")]
pub mod getting_started {}

#[doc(alias = "once", alias = "idempotency", alias = "transaction", alias = "outbox")]
#[doc = include_str!("protecting_data.md")]
pub mod protecting_data {}

#[doc(alias = "axum", alias = "actix", alias = "tonic", alias = "cancellation")]
#[doc = include_str!("web_services.md")]
pub mod web_services {}

#[doc(alias = "semaphore", alias = "rwlock")]
#[doc = include_str!("lock_modes.md")]
pub mod lock_modes {}

#[doc(alias = "cron", alias = "election")]
#[doc = include_str!("leaders.md")]
pub mod leaders {}

#[doc = include_str!("jobs.md")]
pub mod jobs {}

#[doc = include_str!("testing.md")]
pub mod testing {}

#[doc(alias = "valkey", alias = "redlock")]
#[doc = include_str!("redis.md")]
pub mod redis {}

#[doc = include_str!("postgres.md")]
pub mod postgres {}

#[doc(alias = "etcd", alias = "kubernetes", alias = "sqlite")]
#[doc = include_str!("stores.md")]
#[doc = "```"]
#[doc = include_str!("sqlite_store.rs")]
#[doc = "```"]
pub mod stores {}

// Embeds the image for rustdoc. This definition of `[page]` comes first, so it overrides the one in
// the Markdown file, which points to `page.png`.
#[doc = concat!("[page]: data:image/png;base64,", include_str!("page.png.base64"))]
#[doc = ""]
#[doc(alias = "metrics")]
#[doc = include_str!("production.md")]
pub mod production {}

#[doc = include_str!("troubleshooting.md")]
pub mod troubleshooting {}

#[doc(alias = "redisson", alias = "shedlock", alias = "rslock")]
#[doc(alias = "pg_advisory_lock", alias = "pg_advisory_xact_lock")]
#[doc = include_str!("migration.md")]
pub mod migration {}
