//! Valid and invalid histories for each model.

use super::Model::{Fenced, OwnerAware, Reentrant, ReentrantFenced};
use super::{Event, History, Judgement, Model, cores_do_not_overlap, in_the_order_of_fences, search};

const STEPS: usize = 1_000_000;

/// Parses the events of one lock, such as `1 a acquire`, with semicolons between them. A successful
/// operation may be written with its start and end, as in `a acquires 1-2 FENCE` or `a releases 3-4`.
fn history(lines: &str) -> History {
    let expand = |line: &str| match line.replacen('-', " - ", 1).split_whitespace().collect::<Vec<_>>()[..] {
        [client, verb, start, "-", end, ref fence @ ..] if verb.ends_with('s') => {
            let verb = verb.trim_end_matches('s');
            format!("{start} {client} {verb};{end} {client} {verb}-ok {}", fence.concat())
        }
        _ => line.to_owned(),
    };
    let parse = |line: &str| {
        let mut words: Vec<_> = line.split_whitespace().collect();
        words.insert(2, "lock");
        Event::parse(&words.join(" ")).unwrap_or_else(|| panic!("not an event: {line:?}"))
    };
    let lines = lines.split_terminator(';').map(expand).collect::<Vec<_>>().join(";");
    History::of(&lines.split_terminator(';').map(parse).collect::<Vec<_>>())
}

/// Returns the models that reject the history, and asserts that the fast checks agree.
fn refused_by(lines: &str) -> Vec<Model> {
    let history = history(lines);
    let refuses = |model: &Model| match search(&history, *model, STEPS) {
        Judgement::Allowed => false,
        Judgement::Refused { .. } => true,
        Judgement::Undecided => panic!("too many steps for {model:?}: {lines}"),
    };
    let refused: Vec<Model> = Model::ALL.into_iter().filter(refuses).collect();
    if in_the_order_of_fences(&history).is_ok() {
        assert_eq!(refused, [], "in the order of fences, but refused: {lines}");
    }
    if cores_do_not_overlap(&history).is_err_and(|error| error.contains("overlap")) {
        assert!(
            refused.contains(&ReentrantFenced),
            "an overlap that is allowed: {lines}"
        );
    }
    refused
}

fn assert_allowed(lines: &str) {
    assert_eq!(refused_by(lines), [], "{lines}");
    let history = history(lines);
    assert_eq!(in_the_order_of_fences(&history), Ok(()), "{lines}");
    assert_eq!(cores_do_not_overlap(&history), Ok(()), "{lines}");
}

#[test]
fn all_models_allow_valid_histories() {
    for lines in [
        "",
        "a acquires 1-2 10; a releases 3-4; b acquires 5-6 11; b releases 7-8",
        // A waiter starts its acquire during a hold.
        "a acquires 1-2 10; a releases 5-8; b acquires 3-6 11; b releases 9-10",
        // Failed operations have no effect.
        "a acquires 1-2 10; a releases 7-8; 3 b acquire; 4 b acquire-failed; 5 b acquire; 6 b acquire-failed",
        // `b` may have come first, although both acquires began together.
        "a acquires 1-9 11; a releases 10-11; b acquires 1-3 10; b releases 4-8",
        // A re-entry.
        "a acquires 1-2 10; a acquires 3-4 10; a releases 5-6; a releases 7-8; b acquires 9-10 11; b releases 11-12",
        // A lease is lost together with its re-entry.
        "a acquires 1-2 10; a acquires 3-4 10; 5 a lost; b acquires 6-7 11; b releases 8-9",
        "a acquires 1-2 10; a acquires 3-4 10; 5 a valid; 9 a lost; b acquires 6-7 11; b releases 10-11",
        // A lease may end between its last valid moment and the recorded loss.
        "a acquires 1-2 10; 3 a valid; 9 a lost; b acquires 4-5 11; b releases 6-7",
        // The former holder returns with a new fencing token.
        "a acquires 1-2 10; 3 a lost; b acquires 4-5 11; b releases 6-7; a acquires 8-9 12; a releases 10-11",
        // A killed holder may lose its lease at any time after its last record.
        "a acquires 1-2 10; b acquires 3-8 11; b releases 9-10",
        "a acquires 1-2 10; 3 a acquire; b acquires 4-8 11; b releases 9-10",
        "a acquires 1-2 10; a acquires 3-4 10; b acquires 6-7 11; b releases 8-9",
        // An unknown acquire may have failed, and an unknown release may have succeeded.
        "1 a acquire; 2 a acquire-unknown; b acquires 3-4 10; b releases 5-6",
        "a acquires 1-2 10; 3 a release; 4 a release-unknown; b acquires 5-6 11; b releases 7-8",
    ] {
        assert_allowed(lines);
    }
    // An acquire with an unknown outcome may have succeeded, so its release is valid. The fast
    // checks cannot handle this case, so `assert_allowed` is not used.
    assert_eq!(refused_by("1 a acquire; 2 a acquire-unknown; a releases 3-4"), []);
}

#[test]
fn all_models_reject_concurrent_holders() {
    for lines in [
        "a acquires 1-2 10; a releases 5-6; b acquires 3-4 11; b releases 7-8",
        "a acquires 1-2 10; b acquires 3-4 11; a releases 5-6",
        // `a` still sees its lease valid after the grant to `b`.
        "a acquires 1-2 10; 9 a valid; b acquires 3-4 11",
        "a acquires 1-2 10; 8 a valid; 9 a lost; b acquires 4-5 11; b releases 6-7",
        // `b` gets the lock when `a` has released only its re-entry.
        "a acquires 1-2 10; a acquires 3-4 10; a releases 5-6; b acquires 7-8 11; a releases 9-10; b releases 11-12",
        // An unknown release cannot take effect before it began.
        "a acquires 1-2 10; 5 a release; 6 a release-unknown; b acquires 3-4 11; b releases 7-8",
        // A failed release leaves the lock held.
        "a acquires 1-2 10; 3 a release; 4 a release-failed; a releases 9-10; b acquires 5-6 11; b releases 7-8",
        // The lock is released although nobody holds it.
        "a releases 1-2",
    ] {
        assert_eq!(refused_by(lines), Model::ALL, "{lines}");
        // The overlap check only sees a hold of `b` that has a release.
        if lines.contains("b releases") {
            assert!(cores_do_not_overlap(&history(lines)).is_err(), "{lines}");
        }
    }
}

#[test]
fn owner_aware_models_reject_release_by_other_client() {
    for lines in [
        "a acquires 1-2 10; b releases 3-4; c acquires 5-6 11",
        // `Mutex` allows these: `a` releases the hold of `b`, and then its unknown acquire succeeds.
        "1 a acquire; 2 a acquire-unknown; a releases 7-8; b acquires 3-4 10; b releases 9-10",
        "1 a acquire; 2 a acquire-unknown; a acquires 3-4 10; a releases 7-8; b acquires 5-6 11; b releases 9-10",
    ] {
        let expected = [OwnerAware, Reentrant, Fenced, ReentrantFenced];
        assert_eq!(refused_by(lines), expected, "{lines}");
    }
}

#[test]
fn fenced_models_reject_tokens_that_do_not_increase() {
    for lines in [
        "a acquires 1-2 11; a releases 3-4; b acquires 5-6 10; b releases 7-8",
        "a acquires 1-2 10; a releases 3-4; b acquires 5-6 10; b releases 7-8",
        "a acquires 1-2 20; a releases 3-4; b acquires 5-6 21; b releases 7-8; c acquires 9-10 15; c releases 11-12",
        "a acquires 1-2 10; 3 a lost; b acquires 4-5 11; b releases 6-7; a acquires 8-9 10; a releases 10-11",
    ] {
        assert_eq!(refused_by(lines), [Fenced, ReentrantFenced], "{lines}");
    }
}

#[test]
fn reentrant_models_reject_third_entry_and_changed_token() {
    let third = "a acquires 1-2 10; a acquires 3-4 10; a acquires 5-6 10;
                 a releases 7-8; a releases 9-10; a releases 11-12";
    assert_eq!(refused_by(third), [Reentrant, ReentrantFenced]);
    let changed = "a acquires 1-2 10; a acquires 3-4 11; a releases 5-6; a releases 7-8";
    assert_eq!(refused_by(changed), [ReentrantFenced]);
}

#[test]
fn events_survive_formatting_and_parsing() {
    let lines = "1 a lock acquire\n2 a lock acquire-ok 10\n3 a lock valid\n4 a lock release\n5 a lock release-ok\n";
    let events: Vec<Event> = lines.lines().map(|line| Event::parse(line).unwrap()).collect();
    let written: String = events.iter().map(|event| format!("{event}\n")).collect();
    assert_eq!(written, lines);
    assert_eq!(Event::parse("1 a lock acquire-ok"), None);
    assert_eq!(Event::parse("1 a lock leave"), None);
}

/// A valid history with delayed replies. `disorder` makes some times and fencing tokens wrong.
fn random_history(random: &mut fastrand::Rng, holds: u64, disorder: u64) -> History {
    let mut lines = Vec::new();
    let mut free_since = [0; 3];
    let (mut now, mut fence) = (10, 100);
    for _ in 0..holds {
        let client = random.u64(..3);
        let free = &mut free_since[usize::try_from(client).unwrap()];
        let start = (*free + 1).max(now - random.u64(..6).min(now));
        now = now.max(start) + 1;
        let (mut replied, mut released) = (now + random.u64(..3), now + 3 + random.u64(..4));
        fence += 1 + random.u64(..2);
        let fence = if random.u64(..30) < disorder { fence - 2 } else { fence };
        if random.u64(..10) < disorder {
            replied += random.u64(..4);
            released = replied + 1 + random.u64(..5);
        }
        let end = released + 1 + random.u64(..4);
        lines.push((start, format!("{client} acquire")));
        lines.push((replied, format!("{client} acquire-ok {fence}")));
        lines.push((released, format!("{client} release")));
        lines.push((end, format!("{client} release-ok")));
        *free = end;
        // The next acquire may succeed as soon as this release has begun.
        now = if random.u64(..10) < disorder {
            released - 1
        } else {
            released
        };
    }
    let lines: Vec<String> = lines.iter().map(|(time, line)| format!("{time} {line}")).collect();
    history(&lines.join(";"))
}

#[test]
fn fence_order_check_agrees_with_search() {
    let mut random = fastrand::Rng::with_seed(7);
    let (mut allowed, mut refused) = (0, 0);
    for round in 0..2000 {
        let history = random_history(&mut random, 6, round % 4);
        let by_fences = in_the_order_of_fences(&history).is_ok();
        let by_search = search(&history, ReentrantFenced, STEPS);
        assert_ne!(by_search, Judgement::Undecided);
        assert_eq!(by_fences, by_search == Judgement::Allowed, "{history:?}");
        if by_fences {
            allowed += 1;
        } else {
            refused += 1;
        }
    }
    assert!(allowed > 300 && refused > 300, "{allowed} allowed, {refused} refused");
}

#[test]
fn checker_finds_one_wrong_hold_in_long_history() {
    let mut random = fastrand::Rng::with_seed(1);
    let mut long = random_history(&mut random, 5000, 0);
    assert_eq!(in_the_order_of_fences(&long), Ok(()));
    assert_eq!(cores_do_not_overlap(&long), Ok(()));
    assert_eq!(search(&long, ReentrantFenced, STEPS), Judgement::Allowed);
    let middle = long.operations.len() / 2;
    let wrong = long.operations[middle..]
        .iter()
        .position(|operation| matches!(operation.action, super::Action::Acquire(_)))
        .unwrap();
    let operation = &mut long.operations[middle + wrong];
    operation.action = super::Action::Acquire(Some(100));
    assert!(in_the_order_of_fences(&long).is_err());
}
