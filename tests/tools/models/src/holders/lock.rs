//! One lock on the server, and the effects of the scripts.

use super::{Holders, MAX_CLAIMS, Mode, Safeguard};
use crate::TTL;

/// The server's state for one lock, excluding the wait queue.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Lock {
    /// The claim that created the key, and the ticks until the key expires. All holders have that
    /// claim's mode.
    pub key: Option<(usize, u8)>,
    /// The holder set: the ticks until each claim's entry expires.
    pub set: [Option<u8>; MAX_CLAIMS],
}

impl Lock {
    /// Whether the key belongs to the claim, or to a compatible one.
    pub(super) fn is_of(&self, rules: &Holders, claim: usize) -> bool {
        self.key.is_some_and(|(first, _)| rules.limit(claim, first) > 0)
    }

    pub(super) fn has(&self, rules: &Holders, claim: usize) -> bool {
        self.set[claim].is_some() || rules.is_exclusive(claim) && self.is_of(rules, claim)
    }

    /// Whether the claim can get the lock now. `before` lists the waiters ahead of it.
    pub(super) fn admits(&self, rules: &Holders, claim: usize, before: &[usize]) -> bool {
        let ignores = |safeguard| rules.claims[claim].0 == Mode::Shared && !rules.has(safeguard);
        let fits = self.key.is_none() || self.is_of(rules, claim) || ignores(Safeguard::SharedComparesMode);
        let joins = |waiter: &usize| rules.limit(claim, *waiter) > 0 || ignores(Safeguard::SharedChecksQueue);
        let counts = |left: &&u8| **left > 0 || !rules.has(Safeguard::ExpiredAreNotCounted);
        let holders = self.key.map_or(0, |_| self.set.iter().flatten().filter(counts).count());
        let limit = rules.limit(claim, claim) + usize::from(!rules.has(Safeguard::PermitsAreCounted));
        fits && before.iter().all(joins) && holders + before.len() < limit
    }

    /// Grants the lock to the claim. The caller must have checked `admits`.
    pub(super) fn grant(&mut self, rules: &Holders, claim: usize) {
        let group = self.key.filter(|_| !rules.is_exclusive(claim));
        self.key = Some((group.map_or(claim, |(first, _)| first), TTL));
        if !rules.is_exclusive(claim) {
            let is_old = group.is_none() && rules.has(Safeguard::NewGroupDeletesOldSet);
            self.set = self.set.map(|left| left.filter(|left| *left > 0 && !is_old));
            self.set[claim] = Some(TTL);
        }
    }

    /// Extends the claim's own hold. Returns false if there is none.
    pub(super) fn renew(&mut self, rules: &Holders, claim: usize) -> bool {
        let is_in_set = self.set[claim].is_some_and(|left| left > 0 || !rules.has(Safeguard::RenewalComparesTime));
        let is_held = self.is_of(rules, claim) && (is_in_set || rules.is_exclusive(claim));
        if is_held {
            self.set[claim] = is_in_set.then_some(TTL);
            self.key = self.key.map(|(first, _)| (first, TTL));
        }
        is_held
    }

    /// Removes the claim from the holders. The key then expires with the last remaining holder.
    pub(super) fn release(&mut self, rules: &Holders, claim: usize) {
        let is_own = self.is_of(rules, claim);
        let was_in_set = self.set[claim].take().is_some();
        if rules.is_exclusive(claim) {
            self.key = self.key.filter(|_| !is_own);
        } else if was_in_set && (is_own || !rules.has(Safeguard::ReleaseComparesKey)) {
            let longest = self.set.iter().flatten().max().filter(|left| **left > 0);
            self.key = self.key.zip(longest).map(|((first, _), left)| (first, *left));
        }
    }

    pub(super) fn tick(&mut self) {
        self.key = self.key.and_then(|(first, left)| (left > 1).then(|| (first, left - 1)));
        self.set = self.set.map(|left| left.map(|left| left.saturating_sub(1)));
    }
}
