//! Collects all tracing output of the process as text.

use lock_tests::traces::{Traced, Traces};
use lock_tests::{TIMEOUT, eventually};
use tracing::Level;

/// Starts to record all spans and events.
pub(crate) fn install() {
    Traces::of_process();
}

/// Returns the fields of all spans and events at this level or above, as text.
pub(crate) fn texts(level: Level) -> Vec<String> {
    let (traces, is_enabled) = (Traces::of_process(), |traced: &Traced| traced.level <= level);
    let mut traced = traces.spans(is_enabled);
    traced.extend(traces.events(is_enabled));
    traced.iter().map(|traced| traced.fields.to_string()).collect()
}

/// Waits for a warning whose text satisfies `has`.
pub(crate) async fn until_warning(what: &str, has: impl Fn(&str) -> bool) {
    until_event(Level::WARN, what, has).await;
}

/// Waits for an event at this level or above whose text satisfies `has`.
pub(crate) async fn until_event(level: Level, what: &str, has: impl Fn(&str) -> bool) {
    let is_match = |event: &Traced| event.level <= level && has(&event.fields.to_string());
    eventually(&format!("an event mentions {what}"), TIMEOUT, async || {
        !Traces::of_process().events(is_match).is_empty()
    })
    .await;
}
