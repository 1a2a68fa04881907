//! The intended differences between the backends.
//!
//! [`Differences`] has those that the cases check. No caller may rely on the following ones, so no
//! test compares them:
//!
//! - **Who is granted the lock behind a waiter that must ask.** Redis grants it to those that fit.
//!   PostgreSQL only tells them. The `free_permits` of a grant count only the grants made so far.
//! - **Who else is told to ask.** A notification may be spurious.
//! - **`Missing` or `Taken`**, for a claim that does not hold the lock. Redis says `Missing` if the
//!   others hold it in a shared mode, and PostgreSQL says `Taken` if this release has passed it on.
//! - **Whom a refusal names**, and for how long, unless the lock has an exclusive holder.
//! - **A first try on Redis** is a plain `SET`, which sees only the lock's value. If it is repeated
//!   by the holder, it is refused; the runtime takes a new claim for each try. It also overtakes
//!   the waiters after a holder or a grant has expired, until one of them polls.

use std::time::Duration;

use crate::backend::POSITION_TTL;

pub(super) struct Differences {
    /// A release grants the lock to a waiter that allows it. In memory, asking is free, so the
    /// waiter is only told to ask.
    pub(super) release_grants: bool,
    /// A position's ttl runs only while its lock has room, so that a poll need not write.
    pub(super) keeps_position_behind_holder: bool,
    /// A refusal has `turns`, by which a waiter far back saves requests.
    pub(super) counts_turns: bool,
    /// The longest `position_ttl` that the tests use. A slow server needs a long one, but in memory
    /// all above [`POSITION_TTL`] counts as `sleep`.
    pub(super) position_ttl: Duration,
}

pub(super) const MEMORY: Differences = Differences {
    release_grants: false,
    keeps_position_behind_holder: false,
    counts_turns: false,
    position_ttl: POSITION_TTL,
};

#[cfg(feature = "__all_tests")]
pub(super) const REDIS: Differences = Differences {
    release_grants: true,
    keeps_position_behind_holder: false,
    counts_turns: true,
    position_ttl: super::LONG,
};

#[cfg(feature = "__all_tests")]
pub(super) const POSTGRES: Differences = Differences {
    release_grants: true,
    keeps_position_behind_holder: true,
    counts_turns: true,
    position_ttl: super::LONG,
};
