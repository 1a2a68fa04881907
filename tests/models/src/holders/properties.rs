//! The invariants, and the states that must be reachable.

use stateright::{Model, Property};

use super::{Claim, Holders, Lock, Mode, Move, World};

pub(super) fn all() -> Vec<Property<Holders>> {
    vec![
        Property::always("all holders have one mode", |model: &Holders, world: &World| {
            let joins = |group: &[usize], one: usize| group.iter().all(|other| model.limit(one, *other) > 0);
            let groups = model.groups(world);
            model.each(|lock, claim| !groups[lock].contains(&claim) || joins(&groups[lock], claim))
        }),
        Property::always("no more holders than permits", |model: &Holders, world: &World| {
            let fits = |group: &[usize]| group.iter().any(|claim| group.len() <= model.limit(*claim, *claim));
            model.groups(world).iter().all(|group| group.is_empty() || fits(group))
        }),
        Property::always("a dead holder's permit is free", |model: &Holders, world: &World| {
            let living = |lock: &Lock| lock.set.iter().filter(|left| left.unwrap_or(0) > 0).count();
            let is_open = |lock: &Lock, claim| lock.is_of(model, claim) && living(lock) < model.limit(claim, claim);
            let admits = |lock: usize, claim| world.locks[lock].admits(model, claim, &[]);
            model.each(|lock, claim| !is_open(&world.locks[lock], claim) || admits(lock, claim))
        }),
        Property::always("no set outlives its holders", |model: &Holders, world: &World| {
            let is_in = |lock: &Lock, claim: usize| lock.is_of(model, claim) && lock.set[claim].is_some();
            model.each(|lock, claim| !world.claims[claim].is_deleted[lock] || !is_in(&world.locks[lock], claim))
        }),
        Property::always("nobody passes an `Alone` waiter", |_, world: &World| !world.passed_over),
        Property::always("waiters hold nothing", |model: &Holders, world: &World| {
            let waits = |claim: &Claim| claim.queue.is_some() && !claim.is_told && !claim.is_refused;
            model.each(|lock, claim| !waits(&world.claims[claim]) || !world.locks[lock].has(model, claim))
        }),
        Property::always("somebody wakes the waiters", |model: &Holders, world: &World| {
            // A refused claim notifies other waiters when it releases its first key.
            let tells = |claim: &Claim, lock| claim.is_refused || claim.is_told && claim.queue == Some(lock);
            let is_awake = |lock| world.claims.iter().any(|claim| tells(claim, lock));
            let keys = |claim: usize| model.claims[claim].1.iter();
            let can_go_on = |claim| keys(claim).all(|lock| model.admits(world, *lock, claim));
            model.each(|lock, claim| world.claims[claim].queue != Some(lock) || is_awake(lock) || !can_go_on(claim))
        }),
        Property::always("somebody can go on", Holders::goes_on),
        Property::sometimes("claims share a lock", |model: &Holders, world: &World| {
            let group = &model.groups(world)[0];
            group.len() > 1 && model.claims[group[0]].0 == Mode::Shared
        }),
        Property::sometimes("all permits are in use", |model: &Holders, world: &World| {
            let group = &model.groups(world)[0];
            group.len() > 1 && group.iter().all(|one| model.limit(*one, *one) == group.len())
        }),
        Property::sometimes("a claim has two keys", |_, world: &World| {
            world.claims.iter().any(|claim| claim.taken > 1)
        }),
        Property::sometimes("a waiter is given the lock", |_, world: &World| world.handed_off),
    ]
}

impl Holders {
    fn each(&self, is_so: impl Fn(usize, usize) -> bool) -> bool {
        (0..self.claims.len()).all(|claim| is_so(0, claim) && is_so(1, claim))
    }

    /// The active holders of each lock. Holders of a deleted key do not count, because they
    /// continue until their next renewal.
    fn groups(&self, world: &World) -> [Vec<usize>; 2] {
        let has = |claim: usize, lock| self.claims[claim].1.contains(&lock) && !world.claims[claim].is_deleted[lock];
        let holds = |claim, lock| has(claim, lock) && world.claims[claim].left > 0 && self.has_all(world, claim);
        [0, 1].map(|lock| (0..self.claims.len()).filter(|claim| holds(*claim, lock)).collect())
    }

    /// Whether some claim gets its locks if all take turns.
    fn goes_on(&self, world: &World) -> bool {
        let mut world = world.clone();
        for claim in (0..self.claims.len()).cycle().take(60) {
            if world.order.is_empty() || self.groups(&world).iter().any(|group| !group.is_empty()) {
                return true;
            }
            if world.claims[claim].taken > 0 || world.order.contains(&claim) {
                let has_all = self.has_all(&world, claim);
                let step = if has_all { Move::End(claim) } else { Move::Ask(claim) };
                world = self.next_state(&world, step).unwrap_or(world);
            }
        }
        false
    }
}
