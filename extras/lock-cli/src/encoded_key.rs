//! Finds the lock that an operator means by a key whose values a template has percent-encoded.

use futures_util::stream::{self, StreamExt};
use lock_runtime::Key;

use crate::output::quoted;
use crate::server::Candidate;

/// All forms of a key with ten special characters.
const MAX_FORMS: usize = 1_024;
/// A store is built for this many requests at once.
const CONCURRENCY: usize = 128;

/// Names an encoded form that is held. This is only advice, so errors are left out.
pub(crate) async fn hint(candidates: &[Candidate]) -> Option<String> {
    for Candidate { locks, key, .. } in candidates {
        let holders = stream::iter(forms(key.as_str())).map(|form| locks.inspect(form));
        let holders: Vec<_> = holders.buffered(CONCURRENCY).collect().await;
        if let Some(holder) = holders.into_iter().flatten().flatten().next() {
            let form = quoted(holder.key().as_str());
            return Some(format!(
                "{form} is held; pass that key, because a template percent-encodes its values"
            ));
        }
    }
    None
}

/// The template is unknown, so any special character may be its own, and not encoded. The forms
/// with the fewest such characters come first.
fn forms(key: &str) -> Vec<String> {
    let plain: Vec<_> = key.chars().map(String::from).collect();
    let encoded: Vec<_> = key.chars().map(|char| Key::from_segments([char]).to_string()).collect();
    let (mut forms, mut next) = (vec![(encoded, 0)], 0);
    while let Some((form, from)) = forms.get(next).cloned() {
        let special = (from..plain.len()).filter(|index| form[*index] != plain[*index]);
        for index in special.take(MAX_FORMS - forms.len()) {
            let mut form = form.clone();
            form[index].clone_from(&plain[index]);
            forms.push((form, index + 1));
        }
        next += 1;
    }
    forms
        .into_iter()
        .map(|(form, _)| form.concat())
        .filter(|form| form != key)
        .collect()
}
