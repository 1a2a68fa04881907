//! The invariants, and the states that must be reachable.

use stateright::{Model, Property};

use super::{Action, Claim, Holders, Lock, Mode, State};

pub(super) fn all() -> Vec<Property<Holders>> {
    vec![
        Property::always("all holders have one mode", |model: &Holders, state: &State| {
            let joins = |group: &[usize], one: usize| group.iter().all(|other| model.limit(one, *other) > 0);
            let groups = model.groups(state);
            model.each(|lock, claim| !groups[lock].contains(&claim) || joins(&groups[lock], claim))
        }),
        Property::always("no more holders than permits", |model: &Holders, state: &State| {
            let fits = |group: &[usize]| group.iter().any(|claim| group.len() <= model.limit(*claim, *claim));
            model.groups(state).iter().all(|group| group.is_empty() || fits(group))
        }),
        Property::always("a dead holder's permit is free", |model: &Holders, state: &State| {
            let living = |lock: &Lock| lock.set.iter().filter(|left| left.unwrap_or(0) > 0).count();
            let is_open = |lock: &Lock, claim| lock.is_of(model, claim) && living(lock) < model.limit(claim, claim);
            let admits = |lock: usize, claim| state.locks[lock].admits(model, claim, &[]);
            model.each(|lock, claim| !is_open(&state.locks[lock], claim) || admits(lock, claim))
        }),
        Property::always("no set outlives its holders", |model: &Holders, state: &State| {
            let is_in = |lock: &Lock, claim: usize| lock.is_of(model, claim) && lock.set[claim].is_some();
            model.each(|lock, claim| !state.claims[claim].is_deleted[lock] || !is_in(&state.locks[lock], claim))
        }),
        Property::always("no claim overtakes an exclusive waiter", |_, state: &State| {
            !state.overtook
        }),
        Property::always("waiters hold nothing", |model: &Holders, state: &State| {
            let waits = |claim: &Claim| claim.queue.is_some() && !claim.is_notified && !claim.is_refused;
            model.each(|lock, claim| !waits(&state.claims[claim]) || !state.locks[lock].has(model, claim))
        }),
        Property::always("an eligible waiter is notified", |model: &Holders, state: &State| {
            // A refused claim notifies other waiters when it releases its first key.
            let notifies = |claim: &Claim, lock| claim.is_refused || claim.is_notified && claim.queue == Some(lock);
            let is_awake = |lock| state.claims.iter().any(|claim| notifies(claim, lock));
            let keys = |claim: usize| model.claims[claim].1.iter();
            let can_go_on = |claim| keys(claim).all(|lock| model.admits(state, *lock, claim));
            model.each(|lock, claim| state.claims[claim].queue != Some(lock) || is_awake(lock) || !can_go_on(claim))
        }),
        Property::always("some claim makes progress", Holders::makes_progress),
        Property::sometimes("claims share a lock", |model: &Holders, state: &State| {
            let group = &model.groups(state)[0];
            group.len() > 1 && model.claims[group[0]].0 == Mode::Shared
        }),
        Property::sometimes("all permits are in use", |model: &Holders, state: &State| {
            let group = &model.groups(state)[0];
            group.len() > 1 && group.iter().all(|one| model.limit(*one, *one) == group.len())
        }),
        Property::sometimes("a claim has two keys", |_, state: &State| {
            state.claims.iter().any(|claim| claim.taken > 1)
        }),
        Property::sometimes("a waiter is given the lock", |_, state: &State| state.handed_off),
    ]
}

impl Holders {
    fn each(&self, is_so: impl Fn(usize, usize) -> bool) -> bool {
        (0..self.claims.len()).all(|claim| is_so(0, claim) && is_so(1, claim))
    }

    /// Returns the active holders of each lock. It excludes holders of a deleted key, which cannot
    /// notice the loss before their next renewal.
    fn groups(&self, state: &State) -> [Vec<usize>; 2] {
        let has = |claim: usize, lock| self.claims[claim].1.contains(&lock) && !state.claims[claim].is_deleted[lock];
        let holds = |claim, lock| has(claim, lock) && state.claims[claim].left > 0 && self.has_all(state, claim);
        [0, 1].map(|lock| (0..self.claims.len()).filter(|claim| holds(*claim, lock)).collect())
    }

    /// Whether some claim gets its locks when the claims are scheduled round-robin.
    fn makes_progress(&self, state: &State) -> bool {
        let mut state = state.clone();
        for claim in (0..self.claims.len()).cycle().take(60) {
            if state.order.is_empty() || self.groups(&state).iter().any(|group| !group.is_empty()) {
                return true;
            }
            if state.claims[claim].taken > 0 || state.order.contains(&claim) {
                let has_all = self.has_all(&state, claim);
                let step = if has_all {
                    Action::End(claim)
                } else {
                    Action::Acquire(claim)
                };
                state = self.next_state(&state, step).unwrap_or(state);
            }
        }
        false
    }
}
