//! Property tests: different lists of values never produce the same key.

use std::collections::HashSet;

use lock_runtime::{Key, LockError, LockManager, distributed_lock};
use lock_tests::common::runtime;
use proptest::prelude::*;

use crate::support::current_key;

#[distributed_lock(key = "p:<a>:<b>/<c>|<d>#<e>", manager = locks)]
async fn key_of(locks: &LockManager, a: &str, b: &str, c: &str, d: &str, e: &str) -> Result<String, LockError> {
    Ok(current_key())
}

#[distributed_lock(key = "<a>:<b>", manager = locks)]
async fn key_of_two(locks: &LockManager, a: &str, b: &str) -> Result<String, LockError> {
    Ok(current_key())
}

fn key(values: &[String; 5]) -> String {
    let [a, b, c, d, e] = values;
    runtime()
        .block_on(key_of(&LockManager::in_memory(), a, b, c, d, e))
        .unwrap()
}

/// An independent implementation of the encoding of one value.
fn encoded(value: &str) -> String {
    let mut encoded = String::new();
    for character in value.chars() {
        if character.is_control() || " %:/|#{}".contains(character) {
            let mut buffer = [0; 4];
            for byte in character.encode_utf8(&mut buffer).bytes() {
                encoded.push_str(&format!("%{byte:02X}"));
            }
        } else {
            encoded.push(character);
        }
    }
    encoded
}

/// Recovers the values from a key that [`key_of`] produced.
fn decoded(key: &str) -> Vec<String> {
    let values = key.strip_prefix("p:").unwrap();
    let decode = |value: &str| {
        percent_encoding::percent_decode_str(value)
            .decode_utf8()
            .unwrap()
            .into_owned()
    };
    values.split([':', '/', '|', '#']).map(decode).collect()
}

/// Generates short strings of reserved characters, arbitrary strings, and numbers.
fn value() -> impl Strategy<Value = String> {
    prop_oneof![
        "[ab%:/|#{}<> 23AF\u{0}\n\u{7f}\u{85}]{0,6}",
        any::<String>().prop_map(|text| text.chars().take(20).collect()),
        any::<u64>().prop_map(|number| number.to_string()),
    ]
}

fn values() -> impl Strategy<Value = [String; 5]> {
    [value(), value(), value(), value(), value()]
}

proptest! {
    #[test]
    fn key_decodes_to_original_values(values in values()) {
        prop_assert_eq!(decoded(&key(&values)), values);
    }

    #[test]
    fn key_equals_template_with_encoded_values(values in values()) {
        let [a, b, c, d, e] = values.clone().map(|value| encoded(&value));
        prop_assert_eq!(key(&values), format!("p:{a}:{b}/{c}|{d}#{e}"));
    }

    #[test]
    fn from_segments_matches_reference_encoding(
        segments in proptest::collection::vec(value(), 1..6)
    ) {
        let expected: Vec<String> = segments.iter().map(|segment| encoded(segment)).collect();
        prop_assert_eq!(Key::from_segments(&segments).to_string(), expected.join(":"));
    }

    #[test]
    fn verbatim_key_is_unchanged(text in "\\PC{1,40}") {
        prop_assert_eq!(Key::from(text.as_str()).to_string(), text.as_str());
        prop_assert_eq!(Key::new(text.as_str()).unwrap().to_string(), text);
    }
}

#[tokio::test]
async fn distinct_short_values_never_produce_same_key() {
    let letters = ["a", ":", "%", "3", "A", "{"];
    let mut texts = vec![String::new()];
    for first in letters {
        texts.push(first.to_owned());
        texts.extend(letters.map(|second| format!("{first}{second}")));
    }
    let locks = LockManager::in_memory();
    let mut keys = HashSet::new();
    for a in &texts {
        for b in &texts {
            let key = key_of_two(&locks, a, b).await.unwrap();
            assert!(keys.insert(key.clone()), "({a:?}, {b:?}) collides at {key}");
        }
    }
    assert_eq!(keys.len(), texts.len() * texts.len());
}
