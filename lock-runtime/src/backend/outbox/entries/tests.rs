//! Which refusals the entries explain.

use super::*;
use crate::manager::mock_backend::claim;
use crate::options::LockMode;

const NOW: BootInstant = BootInstant::from_nanos(10);
const LATER: BootInstant = BootInstant::from_nanos(20);

fn held_by(token: &str, mode: LockMode) -> StoredLock {
    let mut value = claim(token).value;
    value.mode = mode;
    StoredLock::new(value.text(), None)
}

fn exclusive(token: &str) -> StoredLock {
    held_by(token, LockMode::Exclusive)
}

fn keys() -> Keys {
    claim("any").keys
}

/// Returns the explanation of each of two refusals in a row.
fn explain_twice(entries: &Entries, mut earlier: Earlier, holder: StoredLock) -> [Option<Stage>; 2] {
    let holders = [holder];
    [(); 2].map(|()| entries.explain(&keys(), &holders, &mut earlier, NOW))
}

fn explains(entries: &Entries, holder: StoredLock) -> Option<Stage> {
    explain_twice(entries, entries.earlier(&keys()), holder)[1]
}

#[test]
fn entry_explains_refusal_that_names_it_or_no_sole_holder() {
    let entries = Arc::<Entries>::default();
    let _ticket = entries.add(&claim("own"), None);
    for (holder, expected) in [
        (exclusive("own"), Some(Stage::Sent)),
        (exclusive("other"), None),
        (StoredLock::new("another library's value", None), None),
        (StoredLock::unknown(None), Some(Stage::Sent)),
        (held_by("other", LockMode::Permits(2)), Some(Stage::Sent)),
    ] {
        assert_eq!(explains(&entries, holder.clone()), expected, "{holder:?}");
    }
}

#[test]
fn confirmed_release_that_is_repeated_explains_only_its_own_name() {
    let entries = Arc::<Entries>::default();
    let _ticket = entries.add_retried(&claim("own"));
    assert_eq!(explains(&entries, exclusive("own")), Some(Stage::Retried));
    assert_eq!(explains(&entries, held_by("other", LockMode::Shared)), None);
}

#[test]
fn entry_that_has_ended_since_the_request_explains_one_refusal() {
    let entries = Arc::<Entries>::default();
    let ticket = entries.add(&claim("own"), None);
    let earlier = entries.earlier(&keys());
    drop(ticket);
    assert_eq!(
        explain_twice(&entries, earlier, exclusive("own")),
        [Some(Stage::Sent), None]
    );
    assert!(entries.0.lock().by_key.is_empty());
}

#[test]
fn entry_counts_from_its_first_ticket() {
    let entries = Arc::<Entries>::default();
    let first = entries.add(&claim("old"), None);
    let earlier = entries.earlier(&keys());
    let _tickets = ["old", "new"].map(|token| entries.add(&claim(token), None));
    drop(first);
    assert_eq!(explain_twice(&entries, earlier, exclusive("old"))[1], Some(Stage::Sent));
    assert_eq!(explain_twice(&entries, earlier, exclusive("new"))[1], None);
}

#[test]
fn lock_that_is_meant_to_stay_held_is_a_conflict_until_it_is_due() {
    for (due, expected) in [(LATER, None), (NOW, Some(Stage::Sent))] {
        let entries = Arc::<Entries>::default();
        let _ticket = entries.add(&claim("own"), Some(due));
        assert_eq!(explains(&entries, exclusive("own")), expected);
    }
}

#[test]
fn kept_lock_counts_for_earlier_calls_until_its_second_release_has_ended() {
    let entries = Arc::<Entries>::default();
    let earlier = entries.earlier(&keys());
    entries.keep(&claim("own"), LATER);
    let explained = |token| explain_twice(&entries, earlier, exclusive(token))[0];
    assert_eq!([explained("own"), explained("other")], [Some(Stage::Sent), None]);
    assert!(entries.end_keeping(keys().first(), |due| due <= NOW).is_none());
    let second = entries.end_keeping(keys().first(), |due| due <= LATER).unwrap();
    assert_eq!(explained("own"), Some(Stage::Sent));
    drop(second);
    assert_eq!(explained("own"), None);
    assert!(entries.0.lock().by_key.is_empty());
}
