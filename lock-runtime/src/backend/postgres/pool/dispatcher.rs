//! [`Dispatcher`]: decides which session a request takes, and when a session is closed.
//!
//! **A request takes the session of its purpose.** If that is missing or silent, and a login fails
//! or is slow, it borrows one that has just answered. The requests of a purpose are in flight on
//! one session at a time, so that an acquire does not overtake a release.
//!
//! **A session is closed** when it breaks, after an error that a new login may cure, or when it is
//! silent and a new one has answered. A request's timeout closes none, because a full server may
//! not give us another. Without a replacement, a silent session is kept for [`MAX_SILENCE`].

use std::future::poll_fn;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::OptionFuture;
use serde_json::Value;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};

use super::Kind;
use super::Purpose::{self, Jobs, Locks, Renewals};
use super::queue::{Queued, RequestQueue, fail};
use super::recovery::{self, Recovery, Silent};
use super::session::{self, Session, Statement};
use crate::backend::postgres::connection::Connection;
use crate::backend::postgres::connector::Connector;
use crate::backend::postgres::error::{Scope, scope_of};
use crate::backend::{Applied, BackendError};
use crate::background::clock::Clock;
use crate::background::latency::Latency;
use crate::background::log_throttle::LogThrottle;

/// The order in which requests are sent.
const BY_URGENCY: [Purpose; 3] = [Renewals, Locks, Jobs];
/// The order in which sessions are borrowed. Renewals should keep theirs to themselves, and the
/// statements of jobs are the slowest.
const LENDERS: [Purpose; 3] = [Locks, Renewals, Jobs];
/// A session that stays silent this long after its requests have timed out is closed even without a
/// replacement, because it may be what fills the server.
const MAX_SILENCE: Duration = Duration::from_secs(30);

pub(super) struct Dispatcher {
    connector: Arc<Connector>,
    /// These arrays are indexed by [`Purpose`].
    queues: [RequestQueue; 3],
    sessions: [Option<Session>; 3],
    recoveries: [Option<Recovery>; 3],
    /// True for a session that may lead to another server than an earlier one, until it has run a
    /// statement.
    may_lack_locks: [bool; 3],
    renewal_session: watch::Sender<Weak<Connection>>,
    sharing_warnings: LogThrottle,
}

impl Dispatcher {
    pub(super) fn new(connector: &Arc<Connector>, renewal_session: watch::Sender<Weak<Connection>>) -> Self {
        Self {
            connector: Arc::clone(connector),
            queues: Default::default(),
            sessions: Default::default(),
            recoveries: Default::default(),
            may_lack_locks: [false; 3],
            renewal_session,
            sharing_warnings: LogThrottle::default(),
        }
    }

    /// Serves requests until the pool is dropped.
    pub(super) async fn run(mut self, mut requests: mpsc::UnboundedReceiver<Queued>) {
        loop {
            while let Ok(request) = requests.try_recv() {
                self.push(request);
            }
            let wake_at = self.advance(Instant::now());
            // All branches are cancel safe.
            tokio::select! {
                biased;
                () = poll_fn(|context| self.poll_events(context)) => {}
                request = requests.recv() => match request {
                    Some(request) => self.push(request),
                    None => return BY_URGENCY.into_iter().for_each(|purpose| self.close(purpose)),
                },
                Some(()) = OptionFuture::from(wake_at.map(sleep_until)) => {}
            }
        }
    }

    fn push(&mut self, request: Queued) {
        self.queues[request.kind.purpose() as usize].push(request);
    }

    /// Does all that is due. Returns when more will be.
    fn advance(&mut self, now: Instant) -> Option<Instant> {
        BY_URGENCY.into_iter().for_each(|owner| self.expire(owner, now));
        self.divert_reads();
        let recoveries = BY_URGENCY.map(|purpose| self.recover(purpose, now));
        self.publish_renewal_session(now);
        let sends = BY_URGENCY.map(|purpose| self.send(purpose, now));
        let timeouts = self.sessions.iter().flatten().filter_map(Session::timeouts);
        let timeouts = timeouts.flat_map(|it| [it.silent_at, it.deadline, it.deadline + MAX_SILENCE]);
        let times = recoveries.into_iter().chain(sends).flatten().chain(timeouts);
        times.filter(|time| *time > now).min()
    }

    /// Returns the session of `owner` if it may be given a statement.
    fn usable(&self, owner: Purpose, now: Instant) -> Option<&Session> {
        let session = self.sessions[owner as usize].as_ref();
        session.filter(|session| !session.is_closing() && !session.is_silent(now))
    }

    /// Returns whose session the requests of `purpose` take.
    fn route(&self, purpose: Purpose) -> Purpose {
        let recovery = self.recoveries[purpose as usize].as_ref();
        recovery.and_then(|recovery| recovery.lender).unwrap_or(purpose)
    }

    fn has_in_flight(&self, owner: Purpose, which: impl Fn(&Statement) -> bool) -> bool {
        self.sessions[owner as usize]
            .iter()
            .flat_map(Session::awaited)
            .any(which)
    }

    /// Sends the batches of `purpose` that are due. Returns when the next one will be.
    fn send(&mut self, purpose: Purpose, now: Instant) -> Option<Instant> {
        loop {
            let queue = &self.queues[purpose as usize];
            queue.first()?;
            let owner = self.route(purpose);
            let session = self.usable(owner, now)?;
            let is_shared = BY_URGENCY
                .into_iter()
                .any(|other| other != owner && self.route(other) == owner);
            // Without pipelining on a shared session, a renewal waits for at most one statement of
            // each other purpose.
            let must_finish =
                |other| (other != owner || is_shared) && self.has_in_flight(other, |it| it.sender == purpose);
            if BY_URGENCY.into_iter().any(must_finish) {
                return None;
            }
            let due = if is_shared { now } else { session.next_send(queue, now)? };
            if due > now {
                return Some(due);
            }
            let session = self.sessions[owner as usize].as_mut()?;
            session.send(purpose, &mut self.queues[purpose as usize], |kind, batch| {
                if kind.purpose() == Jobs && (is_shared || owner != Jobs) {
                    batch.mark_shared();
                }
            });
        }
    }

    /// While the job queue is locked, each change in flight waits for its own lock timeout. Reads
    /// need no lock, so they go with the lock requests instead, one batch at a time.
    fn divert_reads(&mut self) {
        let is_change_next = self.queues[Jobs as usize]
            .first()
            .is_some_and(|first| first.kind == Kind::JobChange);
        let Some(session) = self.sessions[Jobs as usize]
            .as_mut()
            .filter(|session| session.is_blocked && (is_change_next || session.is_running(Kind::JobChange)))
        else {
            return;
        };
        session.give_up(|kind| kind == Kind::Read);
        if !self.has_in_flight(self.route(Locks), |statement| statement.kind == Kind::Read) {
            let [locks, _, jobs] = &mut self.queues;
            jobs.move_reads_to(locks);
        }
    }

    /// Fails the requests that have timed out, and closes the session if its time has come.
    fn expire(&mut self, owner: Purpose, now: Instant) {
        let Some(session) = &mut self.sessions[owner as usize] else {
            return;
        };
        let overdue = session
            .timeouts()
            .and_then(|timeouts| now.checked_duration_since(timeouts.deadline));
        let has_finished = overdue.is_some() || !session.is_awaited();
        if (session.is_closing() && has_finished) || overdue >= Some(MAX_SILENCE) {
            self.close(owner);
        } else if overdue.is_some() && session.is_awaited() {
            session.cancel_all();
        }
    }

    fn close(&mut self, owner: Purpose) {
        if let Some(session) = self.sessions[owner as usize].take() {
            session.close();
            for (may_lack_locks, session) in self.may_lack_locks.iter_mut().zip(&self.sessions) {
                *may_lack_locks |= session.is_none();
            }
        }
    }

    /// Looks for a session while that of `purpose` is missing or silent, and a request needs it.
    /// Returns when the next attempt is due.
    fn recover(&mut self, purpose: Purpose, now: Instant) -> Option<Instant> {
        let (index, session) = (purpose as usize, self.sessions[purpose as usize].as_ref());
        if session.is_some_and(|session| !session.is_silent(now)) {
            self.recoveries[index] = None;
            return None;
        }
        let is_usable = LENDERS.map(|lender| self.usable(lender, now).and(Some(lender)));
        if let Some(recovery) = &mut self.recoveries[index] {
            recovery.lender.take_if(|lender| !is_usable.contains(&Some(*lender)));
        }
        self.queues[index].skip_withdrawn();
        // The lender's requests count too, because they are not pipelined until the loan ends.
        let waiting = [purpose, self.route(purpose)].map(|sender| self.queues[sender as usize].first());
        let timeout = waiting
            .into_iter()
            .flatten()
            .map(|first| first.timeout)
            .chain(session.and_then(Session::shortest_timeout))
            .min()?;
        let slow_at = now + Latency::default().stall_timeout(timeout);
        let recovery = self.recoveries[index].get_or_insert_with(|| Recovery::new(slow_at));
        let connection =
            |lender: Purpose| Some((lender, Arc::clone(&self.sessions[lender as usize].as_ref()?.connection)));
        let silent = session.and_then(Silent::of);
        let next_login = recovery.log_in(&self.connector, silent.clone(), now);
        let next_search = recovery.search(is_usable.into_iter().flatten().filter_map(connection), silent, now);
        next_login.into_iter().chain(next_search).min()
    }

    fn publish_renewal_session(&self, now: Instant) {
        let session = self.sessions[self.route(Renewals) as usize].as_ref();
        let session = session.filter(|session| session.is_awaited() || !session.is_silent(now));
        let current = session.map_or_else(Weak::new, |session| Arc::downgrade(&session.connection));
        if !self.renewal_session.borrow().ptr_eq(&current) {
            self.renewal_session.send_replace(current);
        }
    }

    /// Handles all replies and logins that are ready. Is ready itself if there was one.
    fn poll_events(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let mut progress = Poll::Pending;
        for purpose in BY_URGENCY {
            let index = purpose as usize;
            while let Some(event) = self.sessions[index].as_mut().and_then(|it| it.poll_event(context)) {
                progress = Poll::Ready(());
                if let session::Event::Reply(statement, reply) = event {
                    self.recoveries[index] = None;
                    match reply {
                        Ok(replies) => self.on_success(purpose, statement, replies),
                        Err(failure) => self.on_failure(purpose, statement, failure),
                    }
                }
            }
            if let Some(event) = self.recoveries[index].as_mut().and_then(|it| it.poll_event(context)) {
                progress = Poll::Ready(());
                self.on_recovery(purpose, event);
            }
        }
        progress
    }

    fn on_success(&mut self, owner: Purpose, statement: Statement, replies: Vec<Value>) {
        if let Some(background) = self
            .connector
            .background
            .get()
            .filter(|_| !statement.requests.is_empty())
        {
            background.latency.record(statement.sent.elapsed());
        }
        statement.deliver(replies);
        // This makes the manager renew all leases. If it were done at the login, a failing renewal
        // would cause a login and another renewal, in a tight loop.
        if std::mem::take(&mut self.may_lack_locks[owner as usize]) {
            self.connector.data_loss_epoch.send_modify(|count| *count += 1);
        }
    }

    fn on_failure(&mut self, owner: Purpose, statement: Statement, failure: BackendError) {
        let must_close = match scope_of(&failure) {
            Scope::Statement => false,
            // Otherwise the retries of one request would borrow and close every session.
            Scope::Unknown => statement.kind.purpose() == owner,
            Scope::Session => true,
        };
        let is_rolled_back = failure.applied == Applied::No;
        fail(statement.requests, failure);
        match self.sessions[owner as usize].as_mut().filter(|_| must_close) {
            Some(session) if is_rolled_back && !session.is_closing() => session.begin_closing(),
            Some(_) => self.close(owner),
            None => {}
        }
    }

    fn on_recovery(&mut self, purpose: Purpose, event: recovery::Event) {
        let index = purpose as usize;
        match event {
            recovery::Event::LoggedIn(connection) => {
                self.close(purpose);
                (self.sessions[index], self.recoveries[index]) = (Some(Session::new(*connection)), None);
            }
            recovery::Event::LenderFound => {
                if let Some(silent) = self.sessions[index].as_mut().filter(|silent| silent.is_awaited()) {
                    silent.cancel_all();
                }
            }
            // A session whose reply may still come is perhaps only slow, so the requests wait.
            recovery::Event::NoLender if !self.sessions.iter().flatten().any(Session::is_awaited) => {
                self.fail_waiting(purpose)
            }
            recovery::Event::NoLender | recovery::Event::LoginFailed => {}
        }
        if self.route(purpose) != purpose {
            self.warn_of_sharing(purpose);
        }
    }

    /// Gives the waiting requests the error of the last login, unless another one is under way.
    fn fail_waiting(&mut self, purpose: Purpose) {
        let Some(mut failure) = self.take_login_failure(purpose) else {
            return;
        };
        failure.applied = Applied::No;
        self.queues[purpose as usize].fail_all(failure);
        // The callers have their own backoff, so the next request logs in at once.
        self.recoveries[purpose as usize] = None;
    }

    fn take_login_failure(&mut self, purpose: Purpose) -> Option<BackendError> {
        self.recoveries[purpose as usize].as_mut()?.failure.take()
    }

    fn warn_of_sharing(&mut self, borrower: Purpose) {
        if let Some(failure) = self.take_login_failure(borrower)
            && self.sharing_warnings.is_due(Clock::Real.now())
        {
            tracing::warn!(
                reason = failure.reason,
                "could not open another connection to PostgreSQL, so locks, renewals and jobs share the open \
                 sessions, and can delay each other"
            );
        }
    }
}
