//! [`Recovery`]: finds a session for a purpose whose own is missing or silent. It logs in, and if
//! that fails or is slow, it also looks for an open session that answers.

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::time::{Instant, sleep, timeout};

use super::Purpose;
use super::session::{MIN_STATEMENT_TIMEOUT, Session};
use crate::backend::postgres::connection::Connection;
use crate::backend::postgres::connector::Connector;
use crate::backend::postgres::error::no_reply;
use crate::backend::{Applied, BackendError, BackendFuture, BackendResult, BoxFuture};
use crate::background::backoff::JitteredBackoff;
use crate::background::latency::{STALL_GRACE, STALL_TIMEOUT};

const LOGIN_BACKOFF: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(2));
/// How often a purpose that has borrowed a session asks for its own.
const BORROWER_LOGIN_INTERVAL: Duration = Duration::from_secs(10);
const SEARCH_INTERVAL: Duration = Duration::from_millis(250);
/// Each possible lender is asked this much later than the one that is preferred to it.
const LENDER_HEAD_START: Duration = Duration::from_millis(100);

pub(super) struct Recovery {
    login: Option<BackendFuture<'static, Connection>>,
    /// When the last login has failed, and the backoff after it.
    backoff: Option<(Instant, Duration)>,
    delays: JitteredBackoff,
    /// Why it has failed, until that is reported.
    pub(super) failure: Option<BackendError>,
    search: Option<BoxFuture<'static, Option<Purpose>>>,
    next_search: Instant,
    /// Whose session is borrowed.
    pub(super) lender: Option<Purpose>,
}

pub(super) enum Event {
    LoggedIn(Box<Connection>),
    LoginFailed,
    LenderFound,
    NoLender,
}

/// A session that does not answer.
#[derive(Clone)]
pub(super) struct Silent {
    connection: Arc<Connection>,
    /// When its requests have timed out.
    deadline: Instant,
}

impl Silent {
    pub(super) fn of(session: &Session) -> Option<Self> {
        Some(Self {
            connection: Arc::clone(&session.connection),
            deadline: session.timeouts().filter(|_| session.is_awaited())?.deadline,
        })
    }
}

impl Recovery {
    /// The first login counts as slow from `slow_at` on.
    pub(super) fn new(slow_at: Instant) -> Self {
        Self {
            login: None,
            backoff: None,
            delays: JitteredBackoff::new(LOGIN_BACKOFF.0, LOGIN_BACKOFF.1),
            failure: None,
            search: None,
            next_search: slow_at,
            lender: None,
        }
    }

    /// Starts a login if one is due. Otherwise returns when it will be.
    pub(super) fn log_in(
        &mut self,
        connector: &Arc<Connector>,
        silent: Option<Silent>,
        now: Instant,
    ) -> Option<Instant> {
        if self.login.is_some() {
            return None;
        }
        let due = self
            .backoff
            .map(|(failed, delay)| failed + self.lender.map_or(delay, |_| BORROWER_LOGIN_INTERVAL));
        if due > Some(now) {
            return due;
        }
        let connector = Arc::clone(connector);
        self.failure = None;
        self.login = Some(Box::pin(async move {
            let connection = connector.connect().await?;
            if let Some(silent) = silent {
                until_replaceable(&silent, &connection).await?;
            }
            Ok(connection)
        }));
        None
    }

    /// Starts a search for a lender if one is due. Otherwise returns when it will be.
    pub(super) fn search(
        &mut self,
        candidates: impl Iterator<Item = (Purpose, Arc<Connection>)>,
        silent: Option<Silent>,
        now: Instant,
    ) -> Option<Instant> {
        if self.lender.is_some() || self.search.is_some() {
            return None;
        }
        if self.next_search > now {
            return Some(self.next_search);
        }
        let ask = |((lender, connection), rank): ((_, Arc<Connection>), u32)| {
            let silent = silent.clone();
            async move {
                sleep(LENDER_HEAD_START * rank).await;
                let answer = match silent {
                    Some(silent) => until_replaceable(&silent, &connection).await,
                    None => in_time(connection.select("SELECT true")).await.map(drop),
                };
                answer.ok().and(Some(lender))
            }
        };
        let answers: FuturesUnordered<_> = candidates.zip(0..).map(ask).collect();
        self.search = Some(Box::pin(
            async move { answers.filter_map(std::future::ready).next().await },
        ));
        None
    }

    pub(super) fn poll_event(&mut self, context: &mut Context<'_>) -> Option<Event> {
        if let Some(login) = poll_slot(&mut self.login, context) {
            return Some(match login {
                Ok(connection) => Event::LoggedIn(Box::new(connection)),
                Err(failure) => {
                    self.next_search = Instant::now();
                    self.backoff = Some((Instant::now(), self.delays.next()));
                    self.failure = Some(failure);
                    Event::LoginFailed
                }
            });
        }
        self.lender = poll_slot(&mut self.search, context)?;
        self.next_search = Instant::now() + SEARCH_INTERVAL;
        Some(self.lender.map_or(Event::NoLender, |_| Event::LenderFound))
    }
}

/// Returns the output of the future in `slot` if it is ready, and then empties the slot.
fn poll_slot<T>(slot: &mut Option<BoxFuture<'_, T>>, context: &mut Context<'_>) -> Option<T> {
    let Poll::Ready(output) = slot.as_mut()?.poll_unpin(context) else {
        return None;
    };
    *slot = None;
    Some(output)
}

/// Waits until the silent session's reply is no longer worth waiting for: its requests have timed
/// out, or `witness` finds that the server is not running them. Fails if `witness` does not answer.
async fn until_replaceable(silent: &Silent, witness: &Connection) -> BackendResult<()> {
    // It takes two checks, because a busy server may start the statement just after the first.
    let mut was_idle = false;
    loop {
        let is_slow = in_time(witness.is_server_slow(&silent.connection)).await?;
        let left = silent.deadline.saturating_duration_since(Instant::now());
        sleep(if is_slow {
            left.clamp(STALL_GRACE, STALL_TIMEOUT.1)
        } else {
            STALL_GRACE
        })
        .await;
        if (was_idle && !is_slow) || silent.deadline <= Instant::now() {
            return Ok(());
        }
        was_idle = !is_slow;
    }
}

async fn in_time(query: impl Future<Output = BackendResult<bool>>) -> BackendResult<bool> {
    timeout(MIN_STATEMENT_TIMEOUT, query)
        .await
        .map_err(|_| no_reply(Applied::No))?
}
