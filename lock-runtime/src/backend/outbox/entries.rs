//! [`Entries`]: the claims that this manager is done with, and that a server may still have.
//!
//! An acquire can overtake a release, for example on another connection. It is then refused by a
//! lock under which nobody works, and that must not count as a conflict.

use std::collections::hash_map::Entry as Slot;
use std::sync::Arc;

use rustc_hash::FxHashMap;
use tokio::sync::Notify;
use uuid::Uuid;

use crate::backend::claim::Claim;
use crate::background::clock::BootInstant;
use crate::holder::StoredLock;
use crate::key::{ByHash, Key, Keys, free_if_empty, hash};
use crate::sync::Mutex;

#[derive(Default)]
pub(crate) struct Entries(Mutex<State>);

#[derive(Default)]
struct State {
    /// A collision of two keys costs one more request.
    by_key: ByHash<OfKey>,
    /// The entries are numbered from 1, in the order in which they were added.
    last_number: u64,
}

#[derive(Default)]
struct OfKey {
    by_token: FxHashMap<Uuid, Entry>,
    /// The lock that is kept for a stopped body. It admits one holder, so there is no other.
    kept: Option<Box<Kept>>,
}

/// One claim on one key. It lasts as long as any of its [`Ticket`]s.
#[derive(Default)]
struct Entry {
    number: u64,
    /// Until then, the lock is meant to stay held.
    due: Option<BootInstant>,
    sent: u32,
    retried: u32,
    /// Ends the pause between two retries.
    hurried: Option<Arc<Notify>>,
}

struct Kept {
    claim: Claim,
    due: BootInstant,
}

/// How far a release has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Stage {
    /// The server has not confirmed it yet.
    Sent,
    /// A request of the claim has failed, so its release is repeated.
    Retried,
}

/// Keeps a claim in the outbox. Take the next ticket of a claim before you drop its last, so that
/// no call sees a gap.
pub(crate) struct Ticket {
    entries: Arc<Entries>,
    keys: Keys,
    token: Uuid,
    stage: Stage,
}

/// The entries that were added before a call's request.
#[derive(Clone, Copy, Default)]
pub(crate) struct Earlier {
    last_number: u64,
    /// True if one of them may have been in the way of the call's last request. It may have ended
    /// before the call reads the reply.
    was_in_way: bool,
}

fn hash_of(key: &Key) -> u64 {
    hash(key.name())
}

impl Entry {
    fn tickets(&mut self, stage: Stage) -> &mut u32 {
        match stage {
            Stage::Sent => &mut self.sent,
            Stage::Retried => &mut self.retried,
        }
    }

    fn stage(&self) -> Stage {
        if self.retried > 0 { Stage::Retried } else { Stage::Sent }
    }
}

impl Entries {
    /// Adds a claim whose locks are meant to be free from `due` on, or else at once.
    pub(crate) fn add(self: &Arc<Self>, claim: &Claim, due: Option<BootInstant>) -> Ticket {
        self.add_ticket(claim, Stage::Sent, |entry| entry.due = due)
    }

    /// Adds a claim whose release is repeated. Returns what a call notifies to hurry that.
    pub(crate) fn add_retried(self: &Arc<Self>, claim: &Claim) -> (Ticket, Arc<Notify>) {
        let mut hurried = Arc::default();
        let share = |entry: &mut Entry| hurried = Arc::clone(entry.hurried.get_or_insert_default());
        (self.add_ticket(claim, Stage::Retried, share), hurried)
    }

    fn add_ticket(self: &Arc<Self>, claim: &Claim, stage: Stage, mut change: impl FnMut(&mut Entry)) -> Ticket {
        let mut state = self.0.lock();
        state.last_number += 1;
        let number = state.last_number;
        for key in claim.keys.all() {
            let entries = &mut state.by_key.entry(hash_of(key)).or_default().by_token;
            let new = || Entry {
                number,
                ..Entry::default()
            };
            let entry = entries.entry(claim.value.token).or_insert_with(new);
            *entry.tickets(stage) += 1;
            change(entry);
        }
        Ticket {
            entries: Arc::clone(self),
            keys: claim.keys.clone(),
            token: claim.value.token,
            stage,
        }
    }

    /// Call this before a request for `keys` is sent.
    pub(crate) fn earlier(&self, keys: &Keys) -> Earlier {
        let state = self.0.lock();
        Earlier {
            last_number: state.last_number,
            was_in_way: keys.all().iter().any(|key| state.by_key.contains_key(&hash_of(key))),
        }
    }

    /// Returns `None` if a refusal by `holders` proves that another caller has a lock. Otherwise an
    /// `earlier` entry or a kept lock may be the cause. Hurries the retries of such entries,
    /// because the server is back.
    pub(crate) fn explain(
        &self,
        keys: &Keys,
        holders: &[StoredLock],
        earlier: &mut Earlier,
        now: BootInstant,
    ) -> Option<Stage> {
        let state = self.0.lock();
        let mut found = None;
        for holder in holders {
            let key = keys.all().get(holder.key_index);
            let Some(of_key) = key.and_then(|key| state.by_key.get(&hash_of(key))) else {
                continue;
            };
            let named = holder.sole_token();
            if of_key.kept_until(named).is_some() {
                found = found.max(Some(Stage::Sent));
            }
            for entry in of_key.suspects(named) {
                if entry.number > earlier.last_number || entry.due > Some(now) {
                    continue;
                }
                found = found.max(Some(entry.stage()));
                if let Some(hurried) = &entry.hurried {
                    hurried.notify_waiters();
                }
            }
        }
        let has_ended = std::mem::replace(&mut earlier.was_in_way, found.is_some());
        found.or(has_ended.then_some(Stage::Sent))
    }

    /// Records that the locks of `claim` stay held for a stopped body, and are released at `due`.
    pub(crate) fn keep(&self, claim: &Claim, due: BootInstant) {
        let mut state = self.0.lock();
        for mut claim in claim.parts().into_owned() {
            claim.is_contended = true;
            let of_key = state.by_key.entry(hash_of(claim.key())).or_default();
            of_key.kept = Some(Box::new(Kept { claim, due }));
        }
    }

    /// Returns when the lock `key` is released, if it is kept for `holder` or an unknown one.
    pub(crate) fn kept_until(&self, key: &Key, holder: Option<Uuid>) -> Option<BootInstant> {
        self.0.lock().by_key.get(&hash_of(key))?.kept_until(holder)
    }

    /// Turns the kept lock `key` into an entry that counts for every call, if it `is_due`. The
    /// caller must release the returned claim.
    pub(crate) fn end_keeping(
        self: &Arc<Self>,
        key: &Key,
        is_due: impl Fn(BootInstant) -> bool,
    ) -> Option<(Claim, Ticket)> {
        let mut state = self.0.lock();
        let of_key = state.by_key.get_mut(&hash_of(key))?;
        let claim = of_key.kept.take_if(|kept| is_due(kept.due))?.claim;
        let entry = of_key.by_token.entry(claim.value.token).or_default();
        entry.number = 0;
        entry.due = None;
        entry.sent += 1;
        let ticket = Ticket {
            entries: Arc::clone(self),
            keys: claim.keys.clone(),
            token: claim.value.token,
            stage: Stage::Sent,
        };
        Some((claim, ticket))
    }
}

impl OfKey {
    fn kept_until(&self, holder: Option<Uuid>) -> Option<BootInstant> {
        let kept = self.kept.as_ref()?;
        let may_be_holder = holder.is_none_or(|token| token == kept.claim.value.token);
        may_be_holder.then_some(kept.due)
    }

    /// Returns the entry of the only holder. If the server has `named` none, it may be any whose
    /// release is not confirmed.
    fn suspects(&self, named: Option<Uuid>) -> Vec<&Entry> {
        match named {
            Some(token) => self.by_token.get(&token).into_iter().collect(),
            None => self.by_token.values().filter(|entry| entry.sent > 0).collect(),
        }
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let mut state = self.entries.0.lock();
        for key in self.keys.all() {
            let Slot::Occupied(mut of_key) = state.by_key.entry(hash_of(key)) else {
                continue;
            };
            let OfKey { by_token, kept } = of_key.get_mut();
            if let Slot::Occupied(mut slot) = by_token.entry(self.token) {
                let entry = slot.get_mut();
                *entry.tickets(self.stage) -= 1;
                if entry.sent + entry.retried == 0 {
                    slot.remove();
                }
            }
            if by_token.is_empty() && kept.is_none() {
                of_key.remove();
            }
        }
        free_if_empty(&mut state.by_key);
    }
}

#[cfg(test)]
mod tests;
