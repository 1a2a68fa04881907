//! [`Entries`]: the claims that this manager no longer uses, but that may still hold a lock on a
//! server. A claim is one caller's keys and owner token.
//!
//! An acquire can overtake a release of the same manager, for example on another connection. The
//! server then refuses the acquire, although the lock's holder is no longer working. A call that
//! treated this refusal as a real conflict could skip its work, and then nobody would do that work.
//! So a refused call first checks these entries.

use std::collections::hash_map::Entry as Slot;
use std::sync::Arc;

use smallvec::SmallVec;
use tokio::sync::Notify;
use uuid::Uuid;

use crate::backend::claim::Claim;
use crate::background::clock::BootInstant;
use crate::holder::StoredLock;
use crate::key::{ByHash, Key, Keys, free_if_empty, hash};
use crate::sync::Mutex;

#[derive(Default)]
pub(crate) struct Entries(Mutex<State>);

/// The manager's unfinished releases, indexed by the hash of the lock key. A hash collision never
/// frees a lock early. A refused call may mistake another key's release for the cause of its
/// refusal, and retry needlessly. Colliding keys also share one `lock_delay`, so a newer delay
/// replaces an older one. The older lock is then left to expire, and may cause a conflict until
/// then.
#[derive(Default)]
struct State {
    by_key: ByHash<OfKey>,
    /// Counts the unused claims that were ever added to the outbox (the list of unfinished
    /// releases), in buckets by key hash. An unused claim is a request for a lock that was given up
    /// before any locked function ran under it.
    ///
    /// Such a claim can briefly hold the lock, so that the server refuses another call. The claim's
    /// entry may be gone before that call reads the refusal: on PostgreSQL, the refusal and the
    /// confirmation of the claim's release may arrive in one message. The changed count then still
    /// tells the call to ask again.
    unused_counts: [u32; UNUSED_COUNTS],
}

const UNUSED_COUNTS: usize = 32;

#[derive(Default)]
struct OfKey {
    /// Most keys have a single entry, which then needs no allocation.
    entries: SmallVec<[Entry; 1]>,
    /// `Some` while the key's lock is kept after its locked function was stopped, so that the
    /// function's last write can arrive before the next holder starts. Only a lock that admits one
    /// holder gets such a delay, so a key has at most one.
    lock_delay: Option<Box<LockDelay>>,
}

/// The unfinished release of one key by one claim (one caller's keys and owner token). Each
/// [`Ticket`] for the claim keeps the entry alive, and dropping the last ticket removes the entry.
#[derive(Default)]
struct Entry {
    token: Uuid,
    /// True if no locked function has run to completion under this claim. If the claim blocks
    /// another call, that call must retry, and not assume that someone else has done the work.
    /// Normally a refused call checks only the entries that existed when it sent its request. At
    /// its first refusal, it also checks newer entries that have this flag.
    is_unused: bool,
    /// Until this time, the lock is meant to stay held. `None` if the lock should be free at once.
    due: Option<BootInstant>,
    /// The number of the claim's tickets at [`Stage::Sent`].
    sent: u32,
    /// The number of the claim's tickets at [`Stage::Retried`].
    retried: u32,
    /// Notified to end the pause between two retries of the release.
    hurried: Option<Arc<Notify>>,
}

/// A claim whose body (the locked function) was stopped. The claim keeps its lock until `due`, so
/// that the body's last write can arrive before the next holder starts.
struct LockDelay {
    claim: Claim,
    due: BootInstant,
}

/// The server may refuse a call because of a lock that this same manager is releasing. This is the
/// status of that release.
///
/// If several releases may have caused the refusal, the status that is declared last here applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum OwnReleaseStatus {
    /// The release has ended since the call sent its request, so another request may succeed.
    Ended,
    /// The server has not confirmed the release yet. Also used for a lock delay: the manager has
    /// stopped a locked function, and keeps its lock on purpose for a short time.
    Unconfirmed,
    /// A background task is repeating the release until the server confirms it. That happens after
    /// an acquire or a release has failed or was cancelled.
    Retried,
}

impl OwnReleaseStatus {
    /// Returns true if the claim may still hold its lock on the server.
    pub(crate) const fn is_pending(self) -> bool {
        match self {
            Self::Ended => false,
            Self::Unconfirmed | Self::Retried => true,
        }
    }
}

/// What a [`Ticket`] says about the release of its claim.
#[derive(Clone, Copy)]
enum Stage {
    /// The server has not confirmed the release.
    Sent,
    Retried,
}

/// A guard that lists a claim (one caller's keys and owner token) among the manager's unfinished
/// releases until the guard is dropped.
///
/// A refused call checks that list. If the claim were missing even for a moment, the call could
/// mistake the claim for a working holder. So when you replace a ticket, take the new ticket before
/// you drop the old one.
pub(crate) struct Ticket {
    entries: Arc<Entries>,
    keys: Keys,
    token: Uuid,
    stage: Stage,
}

/// The owner tokens of the locks that this manager was still releasing when a call sent its
/// acquire. The acquire may reach the server before those releases, and be refused because the
/// locks are still held. The call then retries instead of reporting a conflict.
///
/// An ordinary release that begins after the acquire was sent is not added. On a busy key, some
/// release is always under way, so a call that waited for every release would never end.
#[derive(Default)]
pub(crate) struct PriorReleases {
    tokens: SmallVec<[Uuid; 1]>,
    /// Detects a lock that was taken and given up again while the call's acquire was in flight. The
    /// manager counts such given-up claims ([`State::unused_count`]), and this is the count for the
    /// call's keys when the acquire was sent. If the count has changed when the call is refused,
    /// such a claim may be the cause. `None` after the call's first refusal.
    unused_count: Option<u32>,
}

/// A key on which the server has refused a call.
struct RefusedKey<'a> {
    /// `None` if the outbox has nothing for the key.
    of_key: Option<&'a OfKey>,
    /// The owner token of the key's only holder, if the refusal names such a holder.
    holder: Option<Uuid>,
}

fn hash_of(key: &Key) -> u64 {
    hash(key.name())
}

fn count_index(key: &Key) -> usize {
    (hash_of(key) % UNUSED_COUNTS as u64) as usize
}

impl State {
    fn unused_count(&self, keys: &Keys) -> u32 {
        let counts = keys.all().iter().map(|key| self.unused_counts[count_index(key)]);
        counts.fold(0, u32::wrapping_add)
    }
}

impl OfKey {
    fn delayed_token(&self) -> Option<Uuid> {
        self.lock_delay.as_ref().map(|lock_delay| lock_delay.claim.value.token)
    }

    fn position(&self, token: Uuid) -> Option<usize> {
        self.entries.iter().position(|entry| entry.token == token)
    }

    fn entry_or_new(&mut self, token: Uuid) -> &mut Entry {
        let index = self.position(token).unwrap_or_else(|| {
            self.entries.push(Entry {
                token,
                ..Entry::default()
            });
            self.entries.len() - 1
        });
        &mut self.entries[index]
    }
}

impl Entry {
    fn tickets(&mut self, stage: Stage) -> &mut u32 {
        match stage {
            Stage::Sent => &mut self.sent,
            Stage::Retried => &mut self.retried,
        }
    }

    /// A call was refused the lock, perhaps because this entry's release is unfinished. Returns the
    /// status of that release, or `None` if the lock is still meant to be held, so that the
    /// conflict is real.
    ///
    /// `holder` is this entry's token if the refusal names that token as the lock's only holder. It
    /// is `None` if the refusal does not name a single holder.
    fn status(&self, holder: Option<Uuid>, now: BootInstant) -> Option<OwnReleaseStatus> {
        // The release leaves the lock held until `due` on purpose, for example for `hold_at_least`.
        // A refusal before that time is a real conflict.
        if self.due > Some(now) {
            return None;
        }
        // `sent == 0` means that the server has confirmed the release. The entry remains only
        // because the release is being repeated, in case a delayed acquire with the same token
        // arrives and takes the lock again. So assume that the lock was released, unless the
        // refusal names this entry's token as the `holder`.
        if holder.is_none() && self.sent == 0 {
            return Some(OwnReleaseStatus::Ended);
        }
        Some(if self.retried > 0 {
            OwnReleaseStatus::Retried
        } else {
            OwnReleaseStatus::Unconfirmed
        })
    }
}

impl RefusedKey<'_> {
    /// Checks whether this manager's release of the lock with the owner token `token` can explain
    /// why the server refused this key. Returns the status of that release, or `None` if the
    /// release cannot be the cause. If the refusal does not name a single holder, any token may be
    /// the cause.
    fn status_of(&self, token: Uuid, now: BootInstant) -> Option<OwnReleaseStatus> {
        if self.holder.is_some_and(|holder| holder != token) {
            return None;
        }
        let Some(of_key) = self.of_key else {
            return Some(OwnReleaseStatus::Ended);
        };
        if of_key.delayed_token() == Some(token) {
            return Some(OwnReleaseStatus::Unconfirmed);
        }
        match of_key.position(token) {
            Some(index) => of_key.entries[index].status(self.holder, now),
            None => Some(OwnReleaseStatus::Ended),
        }
    }

    /// If the lock with the owner token `token` may still block this key, wakes the task that
    /// retries the lock's release, so that the task skips its backoff. The server has just replied
    /// with a refusal, so a retry is likely to succeed now.
    fn hurry_release(&self, token: Uuid, now: BootInstant) {
        if self.status_of(token, now).is_some_and(OwnReleaseStatus::is_pending)
            && let Some(of_key) = self.of_key
            && of_key.delayed_token() != Some(token)
            && let Some(index) = of_key.position(token)
            && let Some(hurried) = &of_key.entries[index].hurried
        {
            hurried.notify_waiters();
        }
    }
}

impl PriorReleases {
    /// `self` lists the releases that were unfinished when the call sent its acquire. This adds two
    /// kinds of this manager's claims (keys and owner token) that may have appeared since. Neither
    /// kind is a working holder, so a refusal because of them is no real conflict:
    ///
    /// - A claim that keeps its lock for a short time after its locked function was stopped.
    /// - At the call's first refusal only, an unused claim: no locked function has finished under
    ///   it.
    ///
    /// An unused claim may also have caused the refusal and be gone already. Returns true if that
    /// is possible: this is the first refusal, and `unused_count` (the current
    /// [`State::unused_count`]) has changed since the acquire was sent.
    fn add_later_claims(&mut self, refused_keys: &[RefusedKey<'_>], unused_count: u32) -> bool {
        let count_at_request = self.unused_count.take();
        for of_key in refused_keys.iter().filter_map(|key| key.of_key) {
            self.tokens.extend(of_key.delayed_token());
            if count_at_request.is_some() {
                let unused = of_key.entries.iter().filter(|entry| entry.is_unused);
                self.tokens.extend(unused.map(|entry| entry.token));
            }
        }
        count_at_request.is_some_and(|count| count != unused_count)
    }

    /// Forgets the claims whose releases have ended, because those claims cannot block the call's
    /// next request.
    fn forget_ended(&mut self, refused_keys: &[RefusedKey<'_>], now: BootInstant) {
        self.tokens
            .retain(|token| explain(&[*token], refused_keys, now) != Some(OwnReleaseStatus::Ended));
    }
}

/// The server may have refused `refused_keys` only because this manager was still releasing those
/// locks. `tokens` are the owner tokens of the locks that were being released. Returns the status
/// of a release that may be the cause, or `None` if no release can be the cause. If several may be,
/// `Retried` takes priority over `Unconfirmed`, and `Unconfirmed` over `Ended`.
fn explain(tokens: &[Uuid], refused_keys: &[RefusedKey<'_>], now: BootInstant) -> Option<OwnReleaseStatus> {
    let statuses = tokens
        .iter()
        .flat_map(|token| refused_keys.iter().filter_map(move |key| key.status_of(*token, now)));
    statuses.max()
}

impl Entries {
    /// Records an unfinished release of `claim`, which stays listed until the ticket is dropped.
    /// The claim's locks are meant to stay held until `due`, or to be free at once if `due` is
    /// `None`.
    pub(crate) fn add(self: &Arc<Self>, claim: &Claim, due: Option<BootInstant>) -> Ticket {
        self.add_ticket(claim, Stage::Sent, |entry| entry.due = due)
    }

    /// Records an unfinished release of a claim whose acquire was given up. Marks the claim as
    /// unused, because no locked function has run under it. A call that the claim blocks then knows
    /// that the claim's owner has not done the work.
    pub(crate) fn add_unused(self: &Arc<Self>, claim: &Claim) -> Ticket {
        let ticket = self.add_ticket(claim, Stage::Sent, |entry| entry.is_unused = true);
        let mut state = self.0.lock();
        for key in claim.keys.all() {
            let count = &mut state.unused_counts[count_index(key)];
            *count = count.wrapping_add(1);
        }
        ticket
    }

    /// Records that a background task is retrying the release of `claim`. Also returns a `Notify`
    /// on which that task should wait between retries. A call that is blocked by the claim signals
    /// the `Notify`, so that the task retries early.
    pub(crate) fn add_retried(self: &Arc<Self>, claim: &Claim) -> (Ticket, Arc<Notify>) {
        let mut hurried = Arc::default();
        let share = |entry: &mut Entry| hurried = Arc::clone(entry.hurried.get_or_insert_default());
        (self.add_ticket(claim, Stage::Retried, share), hurried)
    }

    fn add_ticket(self: &Arc<Self>, claim: &Claim, stage: Stage, mut change: impl FnMut(&mut Entry)) -> Ticket {
        let mut state = self.0.lock();
        for key in claim.keys.all() {
            let of_key = state.by_key.entry(hash_of(key)).or_default();
            let entry = of_key.entry_or_new(claim.value.token);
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

    /// Returns a snapshot of this manager's unfinished releases of `keys`. Call this before sending
    /// an acquire for `keys`. If the acquire is refused, the snapshot shows whether one of those
    /// releases may be the cause.
    pub(crate) fn prior_releases(&self, keys: &Keys) -> PriorReleases {
        let state = self.0.lock();
        let mut prior_releases = PriorReleases {
            tokens: SmallVec::new(),
            unused_count: Some(state.unused_count(keys)),
        };
        for of_key in keys.all().iter().filter_map(|key| state.by_key.get(&hash_of(key))) {
            prior_releases
                .tokens
                .extend(of_key.entries.iter().map(|entry| entry.token));
            prior_releases.tokens.extend(of_key.delayed_token());
        }
        prior_releases
    }

    /// Checks why the server has refused a call because of `holders`. A holder may be no real
    /// conflict: this manager may be releasing that lock, or keeping it for a short time after
    /// stopping a locked function. Returns the status of that release, or `None` for a real
    /// conflict.
    ///
    /// Also updates `prior_releases`, the call's list of releases that may block it. If one of
    /// those releases has failed and awaits a retry, triggers the retry at once.
    pub(crate) fn record_refusal(
        &self,
        keys: &Keys,
        holders: &[StoredLock],
        prior_releases: &mut PriorReleases,
        now: BootInstant,
    ) -> Option<OwnReleaseStatus> {
        let state = self.0.lock();
        let refused_key = |holder: &StoredLock| {
            let key = keys.all().get(holder.key_index).unwrap_or(keys.first());
            RefusedKey {
                of_key: state.by_key.get(&hash_of(key)),
                holder: holder.sole_token(),
            }
        };
        let refused_keys: Vec<_> = holders.iter().map(refused_key).collect();

        let may_have_missed_claim = prior_releases.add_later_claims(&refused_keys, state.unused_count(keys));
        let status = explain(&prior_releases.tokens, &refused_keys, now);
        prior_releases.forget_ended(&refused_keys, now);
        for token in &prior_releases.tokens {
            for key in &refused_keys {
                key.hurry_release(*token, now);
            }
        }
        match status {
            None if may_have_missed_claim => Some(OwnReleaseStatus::Ended),
            status => status,
        }
    }

    /// Records a lock delay: the body (the locked function) was stopped, and the locks of `claim`
    /// stay held until `due`, so that the body's last write can arrive.
    pub(crate) fn start_lock_delay(&self, claim: &Claim, due: BootInstant) {
        let mut state = self.0.lock();
        for mut claim in claim.parts().into_owned() {
            claim.is_contended = true;
            let of_key = state.by_key.entry(hash_of(claim.key())).or_default();
            of_key.lock_delay = Some(Box::new(LockDelay { claim, due }));
        }
    }

    /// After a locked function was stopped, its lock stays held for a short time (a lock delay).
    /// Returns when that delay ends for `key`. Returns `None` if the key has no delay, or if
    /// `holder` is given and is not the stopped function's owner token.
    pub(crate) fn lock_delay_end(&self, key: &Key, holder: Option<Uuid>) -> Option<BootInstant> {
        let state = self.0.lock();
        let lock_delay = state.by_key.get(&hash_of(key))?.lock_delay.as_ref()?;
        let may_be_holder = holder.is_none_or(|token| token == lock_delay.claim.value.token);
        may_be_holder.then_some(lock_delay.due)
    }

    /// After a locked function was stopped, its lock stays held for a short time (a lock delay).
    /// Ends that delay for `key`, if `is_due` returns true for the delay's end time.
    ///
    /// Returns the function's claim, which the caller must release, and a ticket that lists the
    /// claim among the unfinished releases. The claim is marked as unused, because the function did
    /// not finish.
    pub(crate) fn end_lock_delay(
        self: &Arc<Self>,
        key: &Key,
        is_due: impl Fn(BootInstant) -> bool,
    ) -> Option<(Claim, Ticket)> {
        let mut state = self.0.lock();
        let of_key = state.by_key.get_mut(&hash_of(key))?;
        let claim = of_key.lock_delay.take_if(|lock_delay| is_due(lock_delay.due))?.claim;
        let entry = of_key.entry_or_new(claim.value.token);
        entry.is_unused = true;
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

impl Drop for Ticket {
    fn drop(&mut self) {
        let mut state = self.entries.0.lock();
        for key in self.keys.all() {
            let Slot::Occupied(mut slot) = state.by_key.entry(hash_of(key)) else {
                continue;
            };
            let of_key = slot.get_mut();
            if let Some(index) = of_key.position(self.token) {
                let entry = &mut of_key.entries[index];
                *entry.tickets(self.stage) -= 1;
                if entry.sent + entry.retried == 0 {
                    of_key.entries.swap_remove(index);
                }
            }
            if of_key.entries.is_empty() && of_key.lock_delay.is_none() {
                slot.remove();
            }
        }
        free_if_empty(&mut state.by_key);
    }
}

#[cfg(test)]
mod tests;
