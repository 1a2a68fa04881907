//! The user guide: one topic per page, with code you can copy.
//!
//! | page | contents |
//! | --- | --- |
//! | [`attribute`] | all options of `#[distributed_lock]`, its errors, and how to combine it with other attributes |
//! | [`keys`] | which calls exclude each other |
//! | [`policies`] | what a call does when the lock is already held |
//! | [`lock_modes`] | multiple keys, semaphores, read-write locks, idempotency keys |
//! | [`lost_leases`] | what happens when a lock is lost, and how fencing tokens protect your data |
//! | [`web_services`] | axum, actix-web and tonic: errors, disconnects, timeouts, streams, shutdown |
//! | [`transactions`] | database transactions inside a locked function |
//! | [`reentrancy`] | a locked function that calls another one with the same lock |
//! | [`jobs`] | the job queue and its workers |
//! | [`guards`] | lock guards and leader election, without the attribute |
//! | [`periodic_jobs`] | a job every minute, and cron schedules |
//! | [`servers`] | URLs, TLS, passwords, Redis ACL permissions |
//! | [`postgres`] | locks in PostgreSQL: poolers, permissions, the schema |
//! | [`stores`] | locks in any other store: three methods, a SQLite example, and Kubernetes |
//! | [`deploying`] | graceful shutdown and rolling deploys |
//! | [`testing`] | tests that run in parallel, with and without a server |
//! | [`choosing`] | which options suit which task, and when not to use a lock |
//! | [`production`] | a checklist |
//! | [`operating`] | who holds a lock, metrics, alerts, and the CLI |
//! | [`troubleshooting`] | error messages, log lines and behaviour: what they mean, what to do |
//! | [`events`] | all spans and events |
//! | [`migration`] | leaving a hand-written lock, Redisson, ShedLock or rslock |
//! | [`advisory_locks`] | coming from PostgreSQL's advisory locks: when to keep them, and how to port them |
//!
//! All code examples in the guide run as tests. Those that use sqlx, diesel-async, actix-web or
//! tonic are tested in `examples/accounts`.

// This import lets the guide's pages link to public items without a full path.
#[cfg(feature = "queue")]
use crate::jobs::*;
use crate::*;

#[doc = include_str!("attribute.md")]
pub mod attribute {}

#[doc = include_str!("keys.md")]
pub mod keys {}

#[doc = include_str!("policies.md")]
pub mod policies {}

#[doc(alias = "semaphore")]
#[doc(alias = "rwlock")]
#[doc(alias = "once")]
#[doc = include_str!("lock_modes.md")]
pub mod lock_modes {}

#[doc = include_str!("lost_leases.md")]
pub mod lost_leases {}

#[doc(alias = "axum", alias = "actix", alias = "tonic", alias = "cancellation")]
#[doc = include_str!("web_services.md")]
pub mod web_services {}

#[doc = include_str!("transactions.md")]
pub mod transactions {}

#[doc = include_str!("reentrancy.md")]
pub mod reentrancy {}

#[doc = include_str!("jobs.md")]
pub mod jobs {}

#[doc = include_str!("guards.md")]
pub mod guards {}

#[doc(alias = "cron")]
#[doc = include_str!("periodic_jobs.md")]
pub mod periodic_jobs {}

#[doc = include_str!("servers.md")]
pub mod servers {}

#[doc = include_str!("postgres.md")]
#[doc = "```sql"]
#[doc = include_str!("../backend/postgres/sql/tables.sql")]
#[doc = include_str!("../backend/postgres/sql/requests.sql")]
#[doc = include_str!("../backend/postgres/sql/locks.sql")]
#[doc = include_str!("../backend/postgres/sql/jobs.sql")]
#[doc = "```"]
pub mod postgres {}

#[doc(alias = "sqlite")]
#[doc(alias = "kubernetes")]
#[doc = include_str!("stores.md")]
#[doc = "```"]
#[doc = include_str!("sqlite_store.rs")]
#[doc = "```"]
pub mod stores {}

#[doc = include_str!("deploying.md")]
pub mod deploying {}

#[doc = include_str!("testing.md")]
pub mod testing {}

#[doc = include_str!("choosing.md")]
pub mod choosing {}

#[doc = include_str!("production.md")]
pub mod production {}

// Embed the image for rustdoc. This definition of `[page]` comes first, so it overrides the one in
// the Markdown file, which points to `page.png`.
#[doc = concat!("[page]: data:image/png;base64,", include_str!("page.png.base64"))]
#[doc = ""]
#[doc = include_str!("operating.md")]
pub mod operating {}

#[doc = include_str!("troubleshooting.md")]
pub mod troubleshooting {}

#[doc = include_str!("../telemetry/events.md")]
pub mod events {}

#[doc(alias = "redisson")]
#[doc(alias = "shedlock")]
#[doc(alias = "rslock")]
#[doc = include_str!("migration.md")]
pub mod migration {}

#[doc(alias = "pg_advisory_lock")]
#[doc(alias = "pg_advisory_xact_lock")]
#[doc = include_str!("advisory_locks.md")]
pub mod advisory_locks {}
