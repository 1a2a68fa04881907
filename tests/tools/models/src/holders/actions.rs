//! The actions, their preconditions and their effects.

use stateright::{Model, Property};

use super::{Claim, Holders, Lock, Safeguard, State, properties};
use crate::{DRIFT, TTL};

/// One step of the model. The field is the index of a claim, or of a lock for `Delete`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Action {
    /// Time passes, on all clocks.
    Tick,
    /// An operator deletes the key.
    Delete(usize),
    /// The claim requests all its keys. In a cluster, it requests one key per step, and releases
    /// its first key after a refusal.
    Acquire(usize),
    /// The claim renews its locks. After its deadline, this models a delayed request.
    Renew(usize),
    /// The claim releases its locks, even after its deadline, or stops waiting.
    End(usize),
}

impl Model for Holders {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State::default()]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        actions.extend([Action::Tick, Action::Delete(0), Action::Delete(1)]);
        for claim in 0..self.claims.len() {
            let has_all = self.has_all(state, claim);
            let step = if has_all { Action::Renew } else { Action::Acquire };
            actions.push(step(claim));
            actions.extend((state.claims[claim] != Claim::default()).then_some(Action::End(claim)));
        }
    }

    fn next_state(&self, state: &State, step: Action) -> Option<State> {
        let mut next = state.clone();
        (next.overtook, next.handed_off) = (false, false);
        match step {
            Action::Tick => {
                next.locks.iter_mut().for_each(Lock::tick);
                for claim in &mut next.claims {
                    claim.left = claim.left.saturating_sub(1);
                    claim.is_notified = claim.queue.is_some();
                }
            }
            Action::Delete(lock) => {
                for claim in 0..self.claims.len() {
                    next.claims[claim].is_deleted[lock] |= next.locks[lock].has(self, claim);
                    next.claims[claim].is_notified |= next.claims[claim].queue == Some(lock);
                }
                next.locks[lock].key = None;
            }
            Action::Acquire(claim) if state.claims[claim].is_refused => self.give_back(&mut next, claim),
            Action::Acquire(claim) => self.acquire(&mut next, claim),
            Action::Renew(claim) => self.renew(&mut next, claim),
            Action::End(claim) => {
                next.order.retain(|waiter| *waiter != claim);
                next.claims[claim] = Claim::default();
                self.release(&mut next, claim);
            }
        }
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        properties::all()
    }
}

impl Holders {
    pub(super) fn has_all(&self, state: &State, claim: usize) -> bool {
        state.claims[claim].taken == self.claims[claim].1.len()
    }

    fn acquire(&self, state: &mut State, claim: usize) {
        let mut keys = self.claims[claim].1.to_vec();
        if self.has(Safeguard::KeysHaveOneOrder) {
            keys.sort_unstable();
        }
        if self.is_cluster {
            keys = vec![keys[state.claims[claim].taken]];
        }
        let Some(&by) = keys.iter().find(|lock| !self.admits(state, **lock, claim)) else {
            return keys.iter().for_each(|lock| self.grant(state, *lock, claim));
        };
        let own = &mut state.claims[claim];
        let keeps_place = own.queue == Some(by) || self.has(Safeguard::OldestFirst);
        state.order.retain(|waiter| *waiter != claim || keeps_place);
        if !state.order.contains(&claim) {
            state.order.push(claim);
        }
        (own.queue, own.is_notified, own.is_refused) = (Some(by), false, true);
        if !self.is_cluster {
            self.give_back(state, claim);
        }
    }

    fn grant(&self, state: &mut State, lock: usize, claim: usize) {
        state.overtook |= self.passes(state, lock, claim);
        state.locks[lock].grant(self, claim);
        let own = &mut state.claims[claim];
        own.left = if own.taken == 0 { TTL - DRIFT } else { own.left };
        own.taken += 1;
        own.queue = own.queue.filter(|queue| *queue != lock);
        (own.is_notified, own.is_refused) = (own.queue.is_some(), false);
        let has_all = self.has_all(state, claim);
        state.order.retain(|waiter| *waiter != claim || !has_all);
        self.notify_next(state, lock);
    }

    fn give_back(&self, state: &mut State, claim: usize) {
        let own = &mut state.claims[claim];
        own.is_refused = false;
        if self.has(Safeguard::FirstKeyIsGivenBack) {
            (own.taken, own.left, own.is_deleted) = (0, 0, [false; 2]);
            self.release(state, claim);
        }
    }

    fn release(&self, state: &mut State, claim: usize) {
        for &lock in self.claims[claim].1 {
            state.locks[lock].release(self, claim);
            self.notify_next(state, lock);
        }
    }

    fn renew(&self, state: &mut State, claim: usize) {
        for &lock in self.claims[claim].1 {
            let had_expired = state.locks[lock].set[claim] == Some(0);
            let is_held = state.locks[lock].renew(self, claim);
            state.overtook |= had_expired && is_held && self.passes(state, lock, claim);
            let own = &mut state.claims[claim];
            // A renewal cannot revive a lost lease.
            own.left = if is_held && own.left > 0 { TTL - DRIFT } else { 0 };
        }
    }

    /// Notifies the first eligible waiter. An exclusive waiter for a single key is granted the lock
    /// directly.
    fn notify_next(&self, state: &mut State, lock: usize) {
        let notifies = state.locks[lock].key.is_none() || self.has(Safeguard::EveryChangeNotifies);
        let waits = |claim: usize| state.claims[claim].queue == Some(lock) && self.admits(state, lock, claim);
        let next = state.order.iter().find(|claim| notifies && waits(**claim));
        let Some(&next) = next else { return };
        state.claims[next].is_notified = true;
        if self.is_exclusive(next) && self.claims[next].1.len() == 1 {
            self.grant(state, lock, next);
            state.handed_off = true;
        }
    }

    pub(super) fn admits(&self, state: &State, lock: usize, claim: usize) -> bool {
        state.locks[lock].admits(self, claim, &self.before(state, lock, claim))
    }

    /// Returns the waiters that are ahead of `claim` in the lock's queue.
    fn before(&self, state: &State, lock: usize, claim: usize) -> Vec<usize> {
        let waits = |waiter: &usize| state.claims[*waiter].queue == Some(lock);
        let has_place = self.has(Safeguard::OldestFirst) || waits(&claim);
        let older = state.order.iter().take_while(|waiter| **waiter != claim || !has_place);
        older.copied().filter(waits).collect()
    }

    fn passes(&self, state: &State, lock: usize, claim: usize) -> bool {
        let before = self.before(state, lock, claim);
        before.iter().any(|waiter| self.is_exclusive(*waiter))
    }
}
