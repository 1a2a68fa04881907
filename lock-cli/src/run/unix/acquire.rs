//! Connects and acquires the lock, with the conflict policies of the attribute.

use std::time::{Duration, Instant};

use lock_runtime::{LockGuard, LockManager, LockRequest};
use tokio::time::sleep;

use super::failure::{Failure, say};
use crate::CliError;
use crate::run::args::{OnConflict, RunArgs};
use crate::server::ServerArgs;

/// How long `retry` and `skip` wait for an unavailable server by default, as in the attribute.
const OUTAGE_WAIT: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(500);

pub(super) struct Acquirer<'a> {
    args: &'a RunArgs,
    /// Connecting and acquiring share one `--wait`, which counts from here.
    started: Instant,
}

impl<'a> Acquirer<'a> {
    pub(super) fn new(args: &'a RunArgs) -> Result<Self, CliError> {
        if args.wait.is_some() && args.on_conflict != OnConflict::Retry {
            let unused = "only `--on-conflict retry` waits for the lock; write that, or remove `--wait`";
            return Err(CliError::Usage(unused.to_owned()));
        }
        let started = Instant::now();
        Ok(Self { args, started })
    }

    pub(super) async fn connect(&self, server: &ServerArgs) -> Result<LockManager, Failure> {
        self.retry_in_outage(async || Ok(server.builder().await?.connect().await?))
            .await
    }

    /// Returns a lease with nearly its full ttl, or `None` if the command is to be skipped.
    pub(super) async fn acquire(&self, locks: &LockManager) -> Result<Option<LockGuard>, Failure> {
        let request = self.request(locks);
        let guard = match self.args.on_conflict {
            OnConflict::Fail => Some(request.wait(Duration::ZERO).acquire().await?),
            OnConflict::Retry => Some(request.acquire().await?),
            OnConflict::Skip => {
                self.retry_in_outage(async || Ok(request.clone().try_acquire().await?))
                    .await?
            }
        };
        // After a wait, a lease may begin with about a second, which the watchdog would take for a
        // loss.
        if let Some(guard) = &guard
            && guard.lease().remaining() < self.args.ttl * 9 / 10
        {
            match guard.extend().await {
                Err(error) if error.is_lost() => return Err(Failure::TooLate),
                extended => extended?,
            }
        }
        Ok(guard)
    }

    fn request(&self, locks: &LockManager) -> LockRequest {
        let args = self.args;
        let mut request = locks.lock(args.key.as_str()).name("distributed-lock run").ttl(args.ttl);
        if let Some(time) = args.hold_at_least {
            request = request.hold_at_least(time);
        }
        if let Some(permits) = args.permits {
            request = request.permits(permits);
        }
        if args.shared {
            request = request.shared();
        }
        match args.wait {
            None => request,
            Some(Duration::MAX) => request.wait_forever(),
            Some(wait) => request.wait(wait.saturating_sub(self.started.elapsed())),
        }
    }

    /// `skip` retries too. All machines start a cron job at once, so all would miss it in a short
    /// outage.
    async fn retry_in_outage<T>(&self, attempt: impl AsyncFn() -> Result<T, CliError>) -> Result<T, Failure> {
        let limit = match self.args.on_conflict {
            OnConflict::Fail => Duration::ZERO,
            OnConflict::Retry | OnConflict::Skip => self.args.wait.unwrap_or(OUTAGE_WAIT),
        };
        // The cause may be a wrong password, which a long wait must not hide.
        let mut should_warn = limit > OUTAGE_WAIT;
        loop {
            match attempt().await {
                Err(CliError::Lock(error)) if error.is_unavailable() && self.started.elapsed() < limit => {
                    if std::mem::take(&mut should_warn) {
                        say(format_args!("still trying: {error}"));
                    }
                    sleep(RETRY_DELAY).await;
                }
                result => return Ok(result?),
            }
        }
    }
}
