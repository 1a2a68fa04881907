//! The server: one lock, one fencing counter, and the effects of the scripts on them.

use super::{Lease, Safeguard};
use crate::{NOW, SKEW, TTL};

/// The server's state.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Server {
    /// The lock's key.
    pub key: Option<Key>,
    /// The fencing counter.
    pub counter: u8,
}

/// The lock's key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Key {
    /// The claim that owns the key.
    pub owner: usize,
    /// The time at which the owner last set the ttl.
    pub armed: u8,
    /// Whether the key has a ttl.
    pub expires: bool,
    /// Whether a renewal created the key. Only the properties read this.
    pub by_renewal: bool,
}

/// A client's request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Request {
    /// Runs `acquire.lua`.
    Acquire,
    /// Runs `renew.lua`.
    Renew,
    /// Runs `release.lua`.
    Release,
}

/// The server's reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Reply {
    /// The acquire succeeded, with this fencing token.
    Granted(u8),
    /// The acquire failed, because the lock is held.
    Busy,
    /// The renewal extended the ttl.
    Extended,
    /// The renewal or release found no key.
    Missing,
    /// The renewal or release found another claim's key.
    Taken,
    /// The release deleted the key.
    Released,
}

impl Server {
    /// Executes a request of `claim` atomically.
    pub(super) fn apply(&mut self, rules: &Lease, claim: usize, request: Request) -> Reply {
        let own = self.key.is_some_and(|key| key.owner == claim);
        match request {
            Request::Acquire => {
                if self.key.is_some() && !(own && rules.has(Safeguard::Idempotent)) {
                    return Reply::Busy;
                }
                self.counter += 1;
                let expires = rules.has(Safeguard::ExpiryWithTheKey);
                self.key = Some(Key::of(claim, expires));
                Reply::Granted(self.counter)
            }
            Request::Renew => match &mut self.key {
                Some(key) if own => {
                    (key.armed, key.expires) = (NOW, true);
                    Reply::Extended
                }
                // Without the safeguard, a renewal is a plain `SET key value PX ttl`.
                found if !rules.has(Safeguard::RenewalCompares) => {
                    let by_renewal = found.is_none();
                    *found = Some(Key {
                        by_renewal,
                        ..Key::of(claim, true)
                    });
                    Reply::Extended
                }
                Some(_) => Reply::Taken,
                None => Reply::Missing,
            },
            Request::Release => match self.key {
                None => Reply::Missing,
                Some(_) if own || !rules.has(Safeguard::ReleaseCompares) => {
                    self.forget(rules);
                    Reply::Released
                }
                Some(_) => Reply::Taken,
            },
        }
    }

    /// Whether a server with a fast clock could expire the key now.
    pub(super) fn may_expire(&self) -> bool {
        self.key.is_some_and(|key| key.expires && NOW + SKEW >= key.armed + TTL)
    }

    /// Advances the time, and expires the key if even the slowest clock would.
    pub(super) fn tick(&mut self, rules: &Lease) {
        if let Some(key) = &mut self.key {
            key.armed = key.armed.saturating_sub(1);
        }
        if self.key.is_some_and(|key| key.expires && NOW >= key.armed + TTL) {
            self.forget(rules);
        }
    }

    /// Deletes the key.
    pub(super) fn forget(&mut self, rules: &Lease) {
        self.key = None;
        if !rules.has(Safeguard::CounterOutlivesKey) {
            self.counter = 0;
        }
    }
}

impl Key {
    fn of(owner: usize, expires: bool) -> Self {
        Self {
            owner,
            armed: NOW,
            expires,
            by_renewal: false,
        }
    }
}
