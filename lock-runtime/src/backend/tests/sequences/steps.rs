//! The steps of a sequence, and the parts of their replies that all backends have in common.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use futures_util::FutureExt;
use tokio::time::timeout;

use crate::backend::result_record::NewResult;
use crate::backend::tests::{Caller, Fixture, LONG, TIMEOUT};
use crate::backend::{Acquired, AfterRelease, Released, StoreResult, WaitsFor};
use crate::options::LockMode;

/// Calls are numbered from 0, in the order in which they begin.
pub(super) type CallId = usize;

#[derive(Debug, Clone)]
pub(super) struct Call {
    pub(super) keys: Vec<char>,
    pub(super) mode: LockMode,
    pub(super) waited_hours: u32,
    pub(super) kind: Kind,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// A release only tells the call to ask.
    Asks,
    /// A release may grant it the lock.
    Grantee,
    /// It asks, and accepts a cached result in place of the lock.
    Once,
}

#[derive(Debug, Clone)]
pub(super) enum Step {
    /// Sends nothing.
    Begin(Call),
    Try(CallId),
    Poll(CallId, WaitsFor),
    /// Releases the call's locks, or gives up waiting.
    Release(CallId),
    ReleaseTo {
        holder: CallId,
        successor: CallId,
    },
    ReleaseWithResult(CallId),
    Inspect(char),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Answer {
    Begun(CallId),
    /// `free_permits` is `None` if it depends on whether releases grant the lock.
    Granted {
        free_permits: Option<u32>,
    },
    /// A grant whose fencing token is not above all earlier ones of its keys. It is always wrong.
    GrantedWithOldToken,
    /// A grant to a waiter that was not told of its turn. It is always wrong.
    GrantedWithoutNotification,
    /// `had_position` is `None` in a first request, because a successor's position may expire.
    Refused {
        keys: Vec<usize>,
        had_position: Option<bool>,
    },
    Cached,
    Released,
    NotHeld,
    Stored {
        is_first: bool,
    },
    Free,
    Held {
        holders: u64,
        waiters: Vec<CallId>,
    },
}

impl Answer {
    pub(super) fn is_always_wrong(&self) -> bool {
        matches!(self, Self::GrantedWithOldToken | Self::GrantedWithoutNotification)
    }
}

/// One sequence on one backend.
pub(super) struct Run<'a> {
    fixture: &'a Fixture,
    /// Part of each key, so that all sequences can share a server.
    seed: u64,
    callers: Vec<Caller<'a>>,
    has_grantees: bool,
    /// The calls whose last poll has left them a position on each key that refused them.
    must_be_told: HashSet<CallId>,
    /// The last fencing token that a grant has reserved, by the name of the lock.
    last_tokens: HashMap<String, u64>,
}

impl<'a> Run<'a> {
    pub(super) fn new(fixture: &'a Fixture, seed: u64) -> Self {
        Self {
            fixture,
            seed,
            callers: Vec::new(),
            has_grantees: false,
            must_be_told: HashSet::new(),
            last_tokens: HashMap::new(),
        }
    }

    pub(super) async fn take(&mut self, step: &Step) -> Answer {
        match *step {
            Step::Begin(ref call) => self.begin(call),
            Step::Try(id) => {
                let reply = self.callers[id].try_acquire().await;
                self.record_acquired(id, reply)
            }
            Step::Poll(id, waits_for) => self.poll(id, waits_for).await,
            Step::Release(id) => released(self.callers[id].release().await),
            Step::ReleaseTo { holder, successor } => {
                released(self.callers[holder].release_to(&self.callers[successor]).await)
            }
            Step::ReleaseWithResult(id) => self.release_with_result(id).await,
            Step::Inspect(key) => self.inspect(key).await,
        }
    }

    fn key(&self, key: char) -> String {
        format!("{}:{key}", self.seed)
    }

    fn begin(&mut self, call: &Call) -> Answer {
        let keys: Vec<String> = call.keys.iter().map(|key| self.key(*key)).collect();
        let keys: Vec<&str> = keys.iter().map(String::as_str).collect();
        let mut caller = self.fixture.caller_for(&keys, call.mode);
        caller.request.waited = Duration::from_secs(3_600) * call.waited_hours;
        if caller.claim.is_plain() {
            caller.queue.fences = 3;
        }
        match call.kind {
            Kind::Asks => {}
            Kind::Grantee => {
                caller.queue.accepts_grant = true;
                self.has_grantees = true;
            }
            Kind::Once => caller.request.max_result_len = Some(100),
        }
        self.callers.push(caller);
        Answer::Begun(self.callers.len() - 1)
    }

    async fn poll(&mut self, id: CallId, waits_for: WaitsFor) -> Answer {
        let caller = &mut self.callers[id];
        let was_told = caller.subscription.notified().now_or_never().is_some();
        caller.queue.waits_for = waits_for;
        let reply = caller.poll().await;

        let must_be_told = self.must_be_told.remove(&id);
        if reply.is_granted() && must_be_told && !was_told {
            // The notification may still be on its way.
            if timeout(TIMEOUT, caller.subscription.notified()).await.is_err() {
                return Answer::GrantedWithoutNotification;
            }
        }
        if matches!(reply, Acquired::Refused(_)) && waits_for == WaitsFor::All {
            self.must_be_told.insert(id);
        }
        self.record_acquired(id, reply)
    }

    fn record_acquired(&mut self, id: CallId, reply: Acquired) -> Answer {
        let caller = &self.callers[id];
        match reply {
            Acquired::Granted { fences, free_permits } => {
                let first = fences.first.get();
                for key in caller.claim.keys.all() {
                    let previous = self.last_tokens.insert(key.name().to_owned(), first + fences.count - 1);
                    if previous.is_some_and(|previous| previous >= first) {
                        return Answer::GrantedWithOldToken;
                    }
                }
                let free_permits = if self.has_grantees { None } else { Some(free_permits) };
                Answer::Granted { free_permits }
            }
            Acquired::Refused(refusal) => Answer::Refused {
                keys: refusal.keys(),
                had_position: (caller.queue.request_number > 1).then_some(refusal.had_position),
            },
            Acquired::Cached(_) | Acquired::LargeResult { .. } => Answer::Cached,
        }
    }

    async fn release_with_result(&self, id: CallId) -> Answer {
        let request = StoreResult {
            claim: &self.callers[id].claim,
            result: &NewResult {
                record: format!("the result of {id}"),
                ttl: LONG,
            },
            release: Some(AfterRelease::Nothing),
            ttl: LONG,
        };
        let results = self.fixture.capabilities.results.as_ref().unwrap();
        let is_first = results.store(request, TIMEOUT).await.unwrap();
        Answer::Stored { is_first }
    }

    async fn inspect(&self, key: char) -> Answer {
        let key = self.key(key);
        let Some(lock) = self.fixture.inspect(&key).await else {
            return Answer::Free;
        };
        let mut waiters = Vec::new();
        for token in self.fixture.waiters(&key).await {
            waiters.push(self.callers.iter().position(|caller| caller.token() == token).unwrap());
        }
        Answer::Held {
            holders: lock.holders,
            waiters,
        }
    }
}

fn released(reply: Released) -> Answer {
    match reply {
        Released::Done => Answer::Released,
        Released::Missing | Released::Taken => Answer::NotHeld,
        Released::Unconfirmed => panic!("a release has lost its reply"),
    }
}
