//! Validation of options, and their defaults.

use super::*;

const SECOND: Duration = Duration::from_secs(1);

fn resolve(options: &CallOptions) -> Result<ResolvedOptions, &'static str> {
    let resolved = ResolvedOptions::new(options, DEFAULT_TTL, None, &Key::from("k"));
    resolved.map_err(|error| match error {
        LockError::InvalidOption { option, .. } => option,
        other => panic!("{other}"),
    })
}

fn waits(holder: Duration, backend: Duration) -> WaitLimits {
    WaitLimits {
        holder: Some(holder),
        backend: Some(backend),
        outage: Duration::MAX,
    }
}

fn valid(options: CallOptions) -> ResolvedOptions {
    resolve(&options).unwrap()
}

fn invalid_option(options: CallOptions) -> &'static str {
    resolve(&options).unwrap_err()
}

#[test]
fn unset_options_have_defaults() {
    let resolved = valid(CallOptions::retry());
    assert_eq!(resolved.lease.ttl, Duration::from_secs(30));
    assert_eq!(resolved.wait, waits(SECOND * 35, SECOND * 10));
    assert_eq!(
        resolved.backoff,
        (Duration::from_millis(20), Duration::from_millis(500))
    );
    assert_eq!(resolved.lease.renew_every, Some(Duration::from_secs(10)));
    assert_eq!((resolved.lease.max_hold, resolved.lease.hold_at_least), (None, None));
}

#[test]
fn explicit_options_override_defaults() {
    let options = CallOptions::retry()
        .ttl(SECOND * 2)
        .wait(SECOND * 3)
        .backoff(SECOND, SECOND)
        .renew_every(SECOND);
    let resolved = valid(options.max_hold(SECOND * 4).hold_at_least(SECOND * 5));
    assert_eq!(resolved.lease.ttl, SECOND * 2);
    assert_eq!(resolved.wait, waits(SECOND * 3, SECOND * 3));
    assert_eq!(resolved.backoff, (SECOND, SECOND));
    assert_eq!(resolved.lease.renew_every, Some(SECOND));
    assert_eq!(
        (resolved.lease.max_hold, resolved.lease.hold_at_least),
        (Some(SECOND * 4), Some(SECOND * 5))
    );
    assert_eq!(valid(CallOptions::fail().never_renew()).lease.renew_every, None);
    assert_eq!(CallOptions::fail().continue_when_lost().on_lost, OnLost::Continue);
    assert!(CallOptions::skip().reentrant().reentrant && !CallOptions::skip().reentrant);
}

#[test]
fn only_retry_with_nonzero_wait_waits_for_holder() {
    let no_wait = WaitLimits {
        holder: None,
        backend: None,
        outage: Duration::MAX,
    };
    assert_eq!(valid(CallOptions::fail().wait(SECOND)).wait, no_wait);
    assert_eq!(valid(CallOptions::retry().wait(Duration::ZERO)).wait, no_wait);
    let backend = Some(SECOND * 10);
    assert_eq!(
        valid(CallOptions::skip().wait(SECOND)).wait,
        WaitLimits { backend, ..no_wait }
    );
}

#[test]
fn default_wait_outlasts_ttl_of_killed_holder() {
    let with = |options: &CallOptions, default| {
        ResolvedOptions::new(options, DEFAULT_TTL, default, &Key::from("k"))
            .unwrap()
            .wait
    };
    for (ttl, holder) in [(1, 10), (5, 10), (6, 11), (60, 65)] {
        let options = CallOptions::retry().ttl(SECOND * ttl);
        assert_eq!(with(&options, None), waits(SECOND * holder, SECOND * 10), "{ttl} s");
        // The manager's default overrides the built-in one, and the call's `wait` overrides
        // both.
        assert_eq!(with(&options, Some(SECOND * 2)), waits(SECOND * 2, SECOND * 2));
        assert_eq!(with(&options.wait(SECOND), Some(SECOND * 2)), waits(SECOND, SECOND));
        assert_eq!(with(&options.wait_forever(), None), waits(MAX_DURATION, MAX_DURATION));
    }
    assert_eq!(with(&CallOptions::skip(), Some(SECOND * 2)).backend, Some(SECOND * 2));
    assert_eq!(
        with(&CallOptions::retry().ttl(MAX_DURATION), None).holder,
        Some(MAX_DURATION)
    );
}

#[test]
fn option_bounds_are_inclusive() {
    let nano = Duration::from_nanos(1);
    valid(CallOptions::fail().ttl(MIN_TTL));
    assert_eq!(invalid_option(CallOptions::fail().ttl(MIN_TTL - nano)), "ttl");
    assert_eq!(valid(CallOptions::fail().ttl(MIN_TTL + nano)).lease.ttl, MIN_TTL);
    valid(CallOptions::fail().ttl(MAX_DURATION));
    assert_eq!(invalid_option(CallOptions::fail().ttl(MAX_DURATION + SECOND)), "ttl");
    valid(CallOptions::fail().ttl(SECOND).renew_every(SECOND / 2));
    assert_eq!(
        invalid_option(CallOptions::fail().ttl(SECOND).renew_every(SECOND / 2 + nano)),
        "renew"
    );
    valid(CallOptions::fail().renew_every(MIN_RENEW));
    assert_eq!(
        invalid_option(CallOptions::fail().renew_every(MIN_RENEW - nano)),
        "renew"
    );
    valid(CallOptions::fail().ttl(SECOND).max_hold(SECOND));
    assert_eq!(
        invalid_option(CallOptions::fail().ttl(SECOND).max_hold(SECOND - nano)),
        "max_hold"
    );
    valid(CallOptions::retry().backoff(nano, nano));
    assert_eq!(
        invalid_option(CallOptions::retry().backoff(Duration::ZERO, SECOND)),
        "backoff"
    );
    assert_eq!(
        invalid_option(CallOptions::retry().backoff(SECOND, SECOND - nano)),
        "backoff"
    );
}

#[test]
fn duration_above_100_years_is_invalid() {
    let long = MAX_DURATION + Duration::from_nanos(1);
    // The value of "100years" in the attribute.
    assert_eq!(MAX_DURATION.as_secs(), 3_155_760_000);
    valid(
        CallOptions::retry()
            .wait(MAX_DURATION)
            .hold_at_least(MAX_DURATION)
            .max_hold(MAX_DURATION),
    );
    assert_eq!(invalid_option(CallOptions::retry().wait(long)), "wait");
    assert_eq!(invalid_option(CallOptions::fail().hold_at_least(long)), "hold_at_least");
    assert_eq!(invalid_option(CallOptions::fail().max_hold(long)), "max_hold");
    assert_eq!(invalid_option(CallOptions::retry().backoff(SECOND, long)), "backoff");
}
