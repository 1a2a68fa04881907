//! The tests that every backend with wait queues must pass: a case for each rule of the server in
//! ARCHITECTURE.md's "Waiting", and random `sequences` of requests.
//!
//! `differences.rs` lists all that the backends may do differently. Any other difference is a
//! fault.
//!
//! No test depends on the speed of the machine. What must last is [`LONG`], and a test waits for
//! what must expire. In memory, the clock is paused.

mod differences;
mod expiry;
mod fences;
mod fits;
mod fixture;
mod giving_up;
mod order;
mod releases;
mod repeats;
#[cfg(feature = "__all_tests")]
mod sequences;
mod several_keys;
mod sleepers;
mod successors;
mod transfers;

use std::time::Duration;

use tokio::time::{Instant, sleep};

use self::fixture::{Caller, Fixture};
use crate::backend::{Acquired, Fences, Refusal};

/// The timeout of each request, and of each condition that a test waits for.
const TIMEOUT: Duration = Duration::from_secs(30);
/// A ttl that does not end during a test.
const LONG: Duration = Duration::from_secs(3_600);
/// A ttl that is short enough for a test to wait out.
const SHORT: Duration = Duration::from_millis(50);

/// The key of the tests that need only one.
const KEY: &str = "a";

impl Acquired {
    fn is_granted(&self) -> bool {
        matches!(self, Self::Granted { .. })
    }

    #[track_caller]
    fn unwrap_granted(self) -> Fences {
        match self {
            Self::Granted { fences, .. } => fences,
            other => panic!("expected a grant: {other:?}"),
        }
    }

    #[track_caller]
    fn unwrap_refused(self) -> Refusal {
        match self {
            Self::Refused(refusal) => refusal,
            other => panic!("expected a refusal: {other:?}"),
        }
    }
}

impl Refusal {
    /// Returns the indices of the keys that have refused the claim.
    fn keys(&self) -> Vec<usize> {
        self.holders.iter().map(|holder| holder.key_index).collect()
    }
}

async fn until(what: &str, mut is_true: impl AsyncFnMut() -> bool) {
    let start = Instant::now();
    while !is_true().await {
        assert!(start.elapsed() < TIMEOUT, "not in time: {what}");
        sleep(Duration::from_millis(10)).await;
    }
}

/// Returns false if something that was given `ttl` after `start` must still be valid.
fn may_have_expired(start: Instant, ttl: Duration) -> bool {
    // Redis rounds its clock down to milliseconds.
    start.elapsed() + Duration::from_millis(1) >= ttl
}

/// Defines all cases in the module `$backend`. Each gets a new [`Fixture`] from the async function
/// `$fixture`.
macro_rules! conformance {
    ($backend:ident, $fixture:path) => {
        conformance! { @ $backend, $fixture;
            fits: claim_must_fit_with_holders
                claim_must_fit_with_older_positions
                older_positions_must_still_fit
                younger_positions_do_not_count
                grant_reports_free_permits
                refusal_names_holder_and_its_ttl;
            order: waiters_get_lock_in_arrival_order
                call_that_has_waited_longer_goes_first
                poll_keeps_position_and_updates_its_calls
                refusal_counts_turns_ahead;
            expiry: position_expires_while_lock_has_room
                position_behind_holder_expires_or_is_kept
                poll_extends_position
                refusal_says_whether_claim_had_position
                lock_of_expired_holder_goes_to_first_waiter;
            sleepers: sleeper_keeps_position_while_lock_is_held
                release_wakes_sleepers_behind_first_waiter
                refusal_wakes_sleeper_after_holder_has_expired
                sleeper_that_does_not_ask_loses_position;
            releases: release_passes_lock_to_first_waiter
                release_passes_lock_to_readers_ahead_of_writer
                release_passes_on_only_free_permits
                waiter_that_must_ask_is_only_told
                grant_names_last_request
                grant_has_whole_ttl
                grant_to_frozen_waiter_expires
                release_that_keeps_lock_taken_tells_first_waiter
                forced_release_passes_lock_on;
            successors: new_call_does_not_overtake_successor
                successor_goes_ahead_of_younger_waiter
                successor_goes_behind_older_waiter
                position_of_successor_expires;
            several_keys: claim_gets_all_keys_or_none
                refusal_names_each_key_that_refuses
                claim_takes_position_only_on_key_that_it_waits_for
                claim_keeps_its_turn_while_other_key_refuses
                claim_passes_on_turn_on_key_that_it_stops_waiting_for
                claim_has_same_arrival_on_all_keys;
            giving_up: waiter_that_gives_up_leaves_holder_and_other_waiters
                waiter_that_gives_up_passes_on_its_turn
                waiter_that_gives_up_returns_its_grant
                writer_that_gives_up_lets_readers_in;
            repeats: repeated_acquire_resets_ttl
                repeated_acquire_takes_no_second_permit
                repeated_release_does_not_end_next_lease
                renewal_extends_only_lock_that_claim_holds;
            fences: each_grant_has_higher_token
                blocks_of_tokens_do_not_overlap
                token_of_several_keys_is_in_order_on_each;
            transfers: large_transfer_does_not_count_as_latency;
        }
    };
    (@ $backend:ident, $fixture:path; $($group:ident: $($name:ident)+;)+) => {
        mod $backend {
            $(mod $group {
                use crate::backend::tests::*;

                $(#[tokio::test]
                async fn $name() {
                    $group::$name($fixture().await).await;
                })+
            })+
        }
    };
}

conformance!(in_memory, Fixture::in_memory);
#[cfg(feature = "__all_tests")]
conformance!(on_redis, Fixture::on_redis);
#[cfg(feature = "__all_tests")]
conformance!(on_postgres, Fixture::on_postgres);
