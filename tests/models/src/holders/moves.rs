//! The actions, their preconditions and their effects.

use stateright::{Model, Property};

use super::{Claim, Holders, Lock, Safeguard, World, properties};
use crate::{DRIFT, TTL};

/// One step. The number is the claim, or the lock whose key is deleted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Move {
    /// Time passes, on all clocks.
    Tick,
    /// An operator deletes the key.
    Delete(usize),
    /// Requests all keys. In a cluster, requests the next one or releases the first.
    Ask(usize),
    /// Renews. After the deadline, this stands for a delayed request.
    Renew(usize),
    /// Releases its locks, even after the deadline, or stops waiting.
    End(usize),
}

impl Model for Holders {
    type State = World;
    type Action = Move;

    fn init_states(&self) -> Vec<World> {
        vec![World::default()]
    }

    fn actions(&self, world: &World, moves: &mut Vec<Move>) {
        moves.extend([Move::Tick, Move::Delete(0), Move::Delete(1)]);
        for claim in 0..self.claims.len() {
            let has_all = self.has_all(world, claim);
            let step = if has_all { Move::Renew } else { Move::Ask };
            moves.push(step(claim));
            moves.extend((world.claims[claim] != Claim::default()).then_some(Move::End(claim)));
        }
    }

    fn next_state(&self, world: &World, step: Move) -> Option<World> {
        let mut next = world.clone();
        (next.passed_over, next.handed_off) = (false, false);
        match step {
            Move::Tick => {
                next.locks.iter_mut().for_each(Lock::tick);
                for claim in &mut next.claims {
                    claim.left = claim.left.saturating_sub(1);
                    claim.is_told = claim.queue.is_some();
                }
            }
            Move::Delete(lock) => {
                for claim in 0..self.claims.len() {
                    next.claims[claim].is_deleted[lock] |= next.locks[lock].has(self, claim);
                    next.claims[claim].is_told |= next.claims[claim].queue == Some(lock);
                }
                next.locks[lock].key = None;
            }
            Move::Ask(claim) if world.claims[claim].is_refused => self.give_back(&mut next, claim),
            Move::Ask(claim) => self.ask(&mut next, claim),
            Move::Renew(claim) => self.renew(&mut next, claim),
            Move::End(claim) => {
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
    pub(super) fn has_all(&self, world: &World, claim: usize) -> bool {
        world.claims[claim].taken == self.claims[claim].1.len()
    }

    fn ask(&self, world: &mut World, claim: usize) {
        let mut keys = self.claims[claim].1.to_vec();
        if self.has(Safeguard::KeysHaveOneOrder) {
            keys.sort_unstable();
        }
        if self.is_cluster {
            keys = vec![keys[world.claims[claim].taken]];
        }
        let Some(&by) = keys.iter().find(|lock| !self.admits(world, **lock, claim)) else {
            return keys.iter().for_each(|lock| self.grant(world, *lock, claim));
        };
        let own = &mut world.claims[claim];
        let keeps_place = own.queue == Some(by) || self.has(Safeguard::OldestFirst);
        world.order.retain(|waiter| *waiter != claim || keeps_place);
        if !world.order.contains(&claim) {
            world.order.push(claim);
        }
        (own.queue, own.is_told, own.is_refused) = (Some(by), false, true);
        if !self.is_cluster {
            self.give_back(world, claim);
        }
    }

    fn grant(&self, world: &mut World, lock: usize, claim: usize) {
        world.passed_over |= self.passes(world, lock, claim);
        world.locks[lock].grant(self, claim);
        let own = &mut world.claims[claim];
        own.left = if own.taken == 0 { TTL - DRIFT } else { own.left };
        own.taken += 1;
        own.queue = own.queue.filter(|queue| *queue != lock);
        (own.is_told, own.is_refused) = (own.queue.is_some(), false);
        let has_all = self.has_all(world, claim);
        world.order.retain(|waiter| *waiter != claim || !has_all);
        self.tell_next(world, lock);
    }

    fn give_back(&self, world: &mut World, claim: usize) {
        let own = &mut world.claims[claim];
        own.is_refused = false;
        if self.has(Safeguard::FirstKeyIsGivenBack) {
            (own.taken, own.left, own.is_deleted) = (0, 0, [false; 2]);
            self.release(world, claim);
        }
    }

    fn release(&self, world: &mut World, claim: usize) {
        for &lock in self.claims[claim].1 {
            world.locks[lock].release(self, claim);
            self.tell_next(world, lock);
        }
    }

    fn renew(&self, world: &mut World, claim: usize) {
        for &lock in self.claims[claim].1 {
            let had_expired = world.locks[lock].set[claim] == Some(0);
            let is_held = world.locks[lock].renew(self, claim);
            world.passed_over |= had_expired && is_held && self.passes(world, lock, claim);
            let own = &mut world.claims[claim];
            // A lease that is lost stays so.
            own.left = if is_held && own.left > 0 { TTL - DRIFT } else { 0 };
        }
    }

    /// Notifies the first eligible waiter. An exclusive waiter for a single key is granted the lock
    /// directly.
    fn tell_next(&self, world: &mut World, lock: usize) {
        let tells = world.locks[lock].key.is_none() || self.has(Safeguard::EveryChangeTells);
        let waits = |claim: usize| world.claims[claim].queue == Some(lock) && self.admits(world, lock, claim);
        let next = world.order.iter().find(|claim| tells && waits(**claim));
        let Some(&next) = next else { return };
        world.claims[next].is_told = true;
        if self.is_alone(next) && self.claims[next].1.len() == 1 {
            self.grant(world, lock, next);
            world.handed_off = true;
        }
    }

    pub(super) fn admits(&self, world: &World, lock: usize, claim: usize) -> bool {
        world.locks[lock].admits(self, claim, &self.before(world, lock, claim))
    }

    /// Those who wait for the lock and come before the claim.
    fn before(&self, world: &World, lock: usize, claim: usize) -> Vec<usize> {
        let waits = |waiter: &usize| world.claims[*waiter].queue == Some(lock);
        let has_place = self.has(Safeguard::OldestFirst) || waits(&claim);
        let older = world.order.iter().take_while(|waiter| **waiter != claim || !has_place);
        older.copied().filter(waits).collect()
    }

    fn passes(&self, world: &World, lock: usize, claim: usize) -> bool {
        let before = self.before(world, lock, claim);
        before.iter().any(|waiter| self.is_alone(*waiter))
    }
}
