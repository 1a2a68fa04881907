//! The guide: one topic on each page, and the code to copy first.
//!
//! | page | what you find there |
//! | --- | --- |
//! | [`attribute`] | all options of `#[distributed_lock]`, its errors, and where to write it beside other attributes |
//! | [`keys`] | which calls exclude each other |
//! | [`policies`] | what a call does when somebody else holds the lock |
//! | [`lock_modes`] | several keys, permits, shared locks, jobs that run once |
//! | [`lost_leases`] | what happens when a lock is lost, and how fences protect your data |
//! | [`cancellation`] | clients that hang up, and timeouts: `shield` and `ShieldLayer` |
//! | [`transactions`] | database transactions inside a locked function |
//! | [`reentrancy`] | a locked function that calls another one with the same lock |
//! | [`jobs`] | calls that a worker runs later |
//! | [`guards`] | guards and requests |
//! | [`servers`] | URLs, TLS, passwords, the rights of the Redis user |
//! | [`postgres`] | locks in PostgreSQL: poolers, permissions, the schema |
//! | [`deploying`] | how a service stops |
//! | [`testing`] | tests without a server |
//! | [`choosing`] | which lock for which task, and when none is better |
//! | [`production`] | a checklist |
//! | [`operating`] | who holds a lock, metrics, alerts, and a program for people on call |
//! | [`troubleshooting`] | error texts, log lines and behaviour: what they mean, what to do |
//! | [`events`] | all spans and events |
//! | [`migration`] | for users of Redisson, ShedLock and rslock |
//!
//! All examples run as tests; those for sqlx and diesel-async in `examples/accounts`.

// The pages link to the public items by their names.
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

#[doc = include_str!("cancellation.md")]
pub mod cancellation {}

#[doc = include_str!("transactions.md")]
pub mod transactions {}

#[doc = include_str!("reentrancy.md")]
pub mod reentrancy {}

#[doc = include_str!("jobs.md")]
pub mod jobs {}

#[doc = include_str!("guards.md")]
pub mod guards {}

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

#[doc = include_str!("deploying.md")]
pub mod deploying {}

#[doc = include_str!("testing.md")]
pub mod testing {}

#[doc = include_str!("choosing.md")]
pub mod choosing {}

#[doc = include_str!("production.md")]
pub mod production {}

// The first definition of a link counts. Here the picture is inside the page; in the repository, the page names its file.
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
