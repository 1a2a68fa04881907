//! A test suite for implementations of [`LockStore`].
//!
//! ```no_run
//! # use lock_runtime::store::LockStore;
//! # async fn example<S: LockStore>(connect: impl Fn() -> S) {
//! // In a `#[tokio::test]`. Each call of the closure returns a new client of the same store.
//! lock_runtime::store::conformance::check(async || connect()).await.unwrap();
//! # }
//! ```

mod expiry;
mod optional;
mod ownership;
mod races;
mod subject;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, FutureExt};

use self::subject::{LONG_TTL, Subject, Verdict};
use crate::store::LockStore;

/// The time limit for checking one conformance rule. If the store hangs, the rule fails after this
/// time.
const RULE_TIMEOUT: Duration = Duration::from_secs(240);

type Rule<S> = (&'static str, fn(Arc<Subject<S>>) -> BoxFuture<'static, Verdict>);

fn rules<S: LockStore>() -> Vec<Rule<S>> {
    macro_rules! rules {
        ($($module:ident::$rule:ident),* $(,)?) => {
            vec![$((stringify!($rule), |subject| Box::pin(async move { $module::$rule(&subject).await }))),*]
        };
    }
    rules![
        ownership::a_held_lock_is_refused,
        ownership::acquire_is_atomic,
        ownership::acquire_can_be_repeated,
        ownership::keys_are_independent,
        ownership::release_frees_the_lock,
        ownership::release_checks_the_token,
        ownership::renew_checks_the_token,
        ownership::renew_does_not_revive_a_released_lock,
        ownership::fencing_tokens_increase,
        races::a_late_release_does_not_affect_the_next_holder,
        races::a_late_renew_does_not_affect_the_next_holder,
        races::fencing_tokens_follow_the_order_of_holders,
        expiry::a_lock_expires,
        expiry::a_long_ttl_outlasts_a_short_one,
        expiry::renew_does_not_take_an_expired_lock,
        expiry::a_lock_does_not_expire_early,
        expiry::renew_extends_the_lock,
        expiry::renew_can_shorten_the_lock,
        expiry::other_tokens_do_not_change_the_expiry,
        expiry::takeover_is_atomic,
        optional::inspect_returns_the_holder,
        optional::released_waits_for_the_release,
        optional::fencing_tokens_increase_across_keys,
    ]
}

/// Checks a store against the rules of [`LockStore`], including those of the optional methods that
/// it implements. Takes about ten seconds, or longer if locks expire late.
///
/// `connect` is called twice, to simulate two processes. Each call must return a new client of the
/// same store. The keys begin with `conformance-` and a random part, so several runs can share a
/// store.
///
/// A lock may expire up to 10 s late, so a store may round a ttl up to whole seconds. A correct
/// store passes even on a slow or busy machine, but the suite may then miss a race or an early
/// expiry. The suite does not restart the store, and does not wait to see whether a long ttl is cut
/// short.
///
/// # Errors
///
/// [`Violations`], which names each broken rule and says what happened. A rule also counts as
/// broken if the store fails, panics or hangs during its check.
///
/// # Panics
///
/// If it is not called on a tokio runtime with timers. The runtime's clock must not be paused.
pub async fn check<S: LockStore>(mut connect: impl AsyncFnMut() -> S) -> Result<(), Violations> {
    let first = Arc::new(connect().await);
    let early = Arc::new(Subject::new([Arc::clone(&first), Arc::clone(&first)]));
    let holder = Arc::clone(&early);
    let held = tokio::spawn(async move { holder.first.acquire(&holder.key, LONG_TTL).await }).await;
    // Stop if this first acquire failed. All other rules would report the same error.
    let (token, _) = held
        .unwrap_or_else(|error| Err(error.to_string()))
        .map_err(|reason| Violations(vec![("a_free_lock_is_granted", reason)]))?;
    let clients = [first, Arc::new(connect().await)];
    let survives = async move { ownership::a_lock_survives_a_new_client(&early, &token).await };
    // The rules mostly wait for expiries, so run them concurrently, each with its own keys.
    let verdicts = rules()
        .into_iter()
        .map(|(rule, check)| (rule, check(Arc::new(Subject::new(clients.clone())))));
    let tasks: Vec<_> = verdicts
        .chain([("a_lock_survives_a_new_client", survives.boxed())])
        .map(|(rule, verdict)| (rule, tokio::spawn(tokio::time::timeout(RULE_TIMEOUT, verdict))))
        .collect();
    let mut violations = Vec::new();
    for (rule, task) in tasks {
        let reason = match task.await {
            Ok(Ok(Ok(()))) => continue,
            Ok(Ok(Err(reason))) => reason,
            Ok(Err(_)) => format!("the check has not finished after {RULE_TIMEOUT:?}; the store is too slow"),
            Err(error) => error.to_string(),
        };
        violations.push((rule, reason));
    }
    if violations.is_empty() {
        Ok(())
    } else {
        Err(Violations(violations))
    }
}

/// The rules that a store has broken. `Display` and `Debug` both print one line for each.
pub struct Violations(Vec<(&'static str, String)>);

impl Violations {
    /// Returns the names of the broken rules, such as `release_checks_the_token`.
    pub fn rules(&self) -> impl Iterator<Item = &'static str> {
        self.0.iter().map(|(rule, _)| *rule)
    }
}

impl fmt::Display for Violations {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the store breaks these rules of `LockStore`:")?;
        self.0
            .iter()
            .try_for_each(|(rule, reason)| write!(f, "\n- {rule}: {reason}"))
    }
}

// `unwrap` prints `Debug`, so use the readable `Display` format.
impl fmt::Debug for Violations {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl std::error::Error for Violations {}
