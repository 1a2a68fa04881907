//! A claim is granted if it fits with the holders and the older positions, and those still fit.

use super::{Caller, Fixture, KEY, LONG};
use crate::backend::Acquired;
use crate::options::LockMode::{self, Exclusive, Permits, Shared};

/// The holders, the older positions, a new claim, and whether that is granted.
type Row = (&'static [LockMode], &'static [LockMode], LockMode, bool);

pub(super) async fn claim_must_fit_with_holders(fixture: Fixture) {
    let rows: &[Row] = &[
        (&[], &[], Exclusive, true),
        (&[], &[], Shared, true),
        (&[], &[], Permits(1), true),
        (&[Exclusive], &[], Exclusive, false),
        (&[Exclusive], &[], Shared, false),
        (&[Exclusive], &[], Permits(2), false),
        (&[Shared], &[], Exclusive, false),
        (&[Shared, Shared], &[], Shared, true),
        (&[Shared], &[], Permits(2), false),
        (&[Permits(2)], &[], Exclusive, false),
        (&[Permits(2)], &[], Shared, false),
        (&[Permits(2)], &[], Permits(2), true),
        (&[Permits(2), Permits(2)], &[], Permits(2), false),
        // Only the new claim's number of permits counts, and not those of the holders.
        (&[Permits(2), Permits(2)], &[], Permits(3), true),
        (&[Permits(3)], &[], Permits(1), false),
    ];
    check(&fixture, rows).await;
}

pub(super) async fn claim_must_fit_with_older_positions(fixture: Fixture) {
    let rows: &[Row] = &[
        (&[], &[Exclusive], Exclusive, false),
        (&[], &[Exclusive], Shared, false),
        (&[], &[Shared], Exclusive, false),
        (&[], &[Shared], Shared, true),
        (&[], &[Shared], Permits(3), false),
        (&[], &[Permits(3)], Shared, false),
        (&[Shared], &[Exclusive], Shared, false),
        (&[Shared], &[Shared, Exclusive], Shared, false),
        (&[Permits(3)], &[Permits(3)], Permits(3), true),
        (&[Permits(3)], &[Permits(3)], Permits(2), false),
        (&[Permits(3)], &[Permits(3), Permits(3)], Permits(3), false),
    ];
    check(&fixture, rows).await;
}

pub(super) async fn older_positions_must_still_fit(fixture: Fixture) {
    let rows: &[Row] = &[
        (&[], &[Permits(1)], Permits(9), false),
        (&[], &[Permits(2)], Permits(9), true),
        (&[Permits(9)], &[Permits(2)], Permits(9), false),
        (&[Permits(9)], &[Permits(3)], Permits(9), true),
        // A position must fit with those ahead of it, but not with those behind it.
        (&[], &[Permits(9), Permits(2)], Permits(9), false),
        (&[], &[Permits(2), Permits(9)], Permits(9), true),
    ];
    check(&fixture, rows).await;
}

async fn check(fixture: &Fixture, rows: &[Row]) {
    for &(holders, positions, mode, fits) in rows {
        // Only a refused claim gets a position, so all begin behind another holder.
        let first = fixture.holder(Exclusive).await;
        let mut callers: Vec<Caller<'_>> = Vec::new();
        for &mode in holders.iter().chain(positions) {
            callers.push(fixture.waiter(mode).await);
        }
        first.release().await;
        for holder in &mut callers[..holders.len()] {
            holder.poll().await.unwrap_granted();
        }

        let row = format!("{mode:?} with the holders {holders:?} and the positions {positions:?}");
        assert_eq!(fixture.admits(KEY, mode).await, fits, "a try of {row}");
        let mut waiter = fixture.caller(mode);
        assert_eq!(waiter.poll().await.is_granted(), fits, "a poll of {row}");

        waiter.release().await;
        for caller in callers {
            caller.release().await;
        }
    }
}

pub(super) async fn younger_positions_do_not_count(fixture: Fixture) {
    let holder = fixture.holder(Exclusive).await;
    let mut reader = fixture.waiter(Shared).await;
    fixture.waiter(Exclusive).await;
    holder.release().await;
    reader.poll().await.unwrap_granted();
}

pub(super) async fn grant_reports_free_permits(fixture: Fixture) {
    for expected in [2, 1, 0] {
        let reply = fixture.caller(Permits(3)).try_acquire().await;
        let Acquired::Granted { free_permits, .. } = reply else {
            panic!("expected a grant: {reply:?}");
        };
        assert_eq!(free_permits, expected);
    }
}

pub(super) async fn refusal_names_holder_and_its_ttl(fixture: Fixture) {
    let holder = fixture.holder(Exclusive).await;
    let tried = fixture.caller(Exclusive).try_acquire().await;
    let polled = fixture.caller(Exclusive).poll().await;
    // A waiter changes the stored value on Redis.
    let tried_again = fixture.caller(Exclusive).try_acquire().await;
    for reply in [tried, polled, tried_again] {
        let named = reply.unwrap_refused().holders.remove(0);
        assert_eq!(named.value, holder.claim.value.text());
        assert!((LONG / 2..=LONG).contains(&named.remaining.unwrap()), "{named:?}");
    }
}
