//! Keeps up with each sentinel: those in the URL, and those that they know, because any of them may
//! run a failover.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::StreamExt;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::reports::{Address, Heard, Report};
use super::{Known, Sentinels};
use crate::backend::REPLY_TIMEOUT;
use crate::backend::redis::client::endpoint::{Endpoint, NamedBy};
use crate::backend::redis::client::error::code;
use crate::backend::redis::client::url::Sentinel;
use crate::background::clock::BootInstant;
use crate::background::join_all::join_all;
use crate::background::runtime::boxed;
use crate::health::latency::MAX_ROUND_TRIP;

/// How long to wait for a sentinel's report, unless the network is known to be slower. Calls whose
/// replica has disconnected wait for this.
const REPORT_TIMEOUT: Duration = Duration::from_millis(600);
/// The delay before resubscribing to a sentinel after a subscription breaks.
const RETRY_DELAY: Duration = Duration::from_secs(1);

impl Sentinels {
    /// Only the first call has an effect.
    pub(super) fn start_watching(self: &Arc<Self>) {
        let mut known = self.known.lock();
        if known.is_empty() {
            for sentinel in &self.listed {
                let address = sentinel[0].host_and_port();
                known.insert(address.clone(), self.watch(address, sentinel.clone(), true));
            }
            tokio::spawn(boxed(ask_on_request(Arc::downgrade(self), Arc::clone(&self.requested))));
        }
    }

    fn watch(self: &Arc<Self>, address: Address, sentinel: Sentinel, is_listed: bool) -> Known {
        let task = tokio::spawn(boxed(follow(Arc::downgrade(self), address, sentinel.clone())));
        Known {
            sentinel,
            heard: Heard {
                is_listed,
                ..Heard::default()
            },
            _watch: AbortOnDropHandle::new(task),
        }
    }

    async fn catch_up(self: &Arc<Self>, address: &Address, sentinel: &Sentinel) {
        self.ask(address, sentinel).await;
        let names_other =
            |known: &Known| known.heard.report.as_ref().map(|it| &it.master) != self.current.lock().as_ref();
        if self.known.lock().get(address).is_none_or(names_other) {
            self.follow_master().await;
        }
    }

    async fn ask(self: &Arc<Self>, address: &Address, sentinel: &Sentinel) {
        let Some(runtime) = self.background.get() else { return };
        let began = runtime.clock.now();
        let limit = REPORT_TIMEOUT.max(runtime.latency.get().min(MAX_ROUND_TRIP) * 4);
        drop(runtime);
        let report = match timeout(limit, self.query_report(sentinel, began)).await {
            Ok(Ok(Some((report, is_incomplete)))) => {
                if is_incomplete {
                    self.warn_of_permissions();
                }
                Some(report)
            }
            failure => {
                tracing::debug!(?address, ?failure, "could not ask a sentinel about a failover");
                None
            }
        };
        self.record(address, sentinel, began, report);
    }

    fn warn_of_permissions(&self) {
        if !self.has_warned.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                "a sentinel refuses a command, so a planned failover can lose locks and jobs; give its user \
                 `+sentinel|master +sentinel|sentinels +subscribe &+switch-master &+try-failover`"
            );
        }
    }

    fn record(self: &Arc<Self>, address: &Address, sentinel: &Sentinel, began: BootInstant, report: Option<Report>) {
        let mut known = self.known.lock();
        let Some(Known { heard, .. }) = known.get_mut(address) else {
            return;
        };
        heard.asked_at = heard.asked_at.max(Some(began));
        if let Some(report) = report
            && heard.report.as_ref().is_none_or(|last| last.at <= began)
        {
            let peers = heard.report.insert(report).peers.clone();
            for (peer, _) in peers {
                let with_address = |login: &Endpoint| login.with_address(&peer.0, peer.1, NamedBy::Sentinels);
                let logins = sentinel.iter().map(with_address).collect();
                known
                    .entry(peer.clone())
                    .or_insert_with(|| self.watch(peer, logins, false));
            }
            let reports = known.values().filter_map(|it| it.heard.current_report());
            let named = Vec::from_iter(reports.flat_map(|report| &report.peers).map(|(peer, _)| peer.clone()));
            known.retain(|other, it| it.heard.is_listed || other == address || named.contains(other));
        }
        drop(known);
        self.judge();
    }

    /// Believes the message at once, because the replica may be promoted before a query has ended.
    fn record_try_failover(&self, address: &Address) {
        let Some(runtime) = self.background.get() else { return };
        if let Some(known) = self.known.lock().get_mut(address)
            && let Some(report) = &mut known.heard.report
        {
            report.is_replacing = true;
            report.at = runtime.clock.now();
        }
        self.judge();
    }
}

/// Asks all sentinels whenever the master's view needs their word, until the backend is dropped.
async fn ask_on_request(sentinels: Weak<Sentinels>, requested: Arc<Notify>) {
    loop {
        requested.notified().await;
        let Some(sentinels) = sentinels.upgrade() else { return };
        let login = |(address, known): (&Address, &Known)| (address.clone(), known.sentinel.clone());
        let all = Vec::from_iter(sentinels.known.lock().iter().map(login));
        join_all(all.iter().map(|(address, sentinel)| sentinels.ask(address, sentinel))).await;
        // The message about the end of a failover may be lost.
        if sentinels.judge() {
            sentinels.follow_master().await;
        }
        drop(sentinels);
        // A fleet would otherwise swamp the sentinels during a failover.
        sleep(MAX_ROUND_TRIP).await;
    }
}

/// Follows the messages of one sentinel.
async fn follow(sentinels: Weak<Sentinels>, address: Address, sentinel: Sentinel) -> Option<()> {
    sentinels.upgrade()?.ask(&address, &sentinel).await;
    loop {
        'login: for endpoint in &sentinel {
            if let Ok(Ok(mut connection)) = timeout(REPLY_TIMEOUT, endpoint.subscribe()).await {
                // Separately, so that a user who may read only one channel still gets that.
                for channel in ["+switch-master", "+try-failover"] {
                    let subscribed = timeout(REPLY_TIMEOUT, connection.subscribe(channel)).await;
                    match subscribed {
                        Ok(Ok(())) => {}
                        Ok(Err(error)) if code(&error) == Some("NOPERM") => sentinels.upgrade()?.warn_of_permissions(),
                        Ok(Err(_)) | Err(_) => continue 'login,
                    }
                }
                let mut messages = connection.on_message();
                // Ask first, because a failover may have begun before the subscription.
                sentinels.upgrade()?.catch_up(&address, &sentinel).await;
                while let Some(message) = messages.next().await {
                    let sentinels = sentinels.upgrade()?;
                    // It is `master SERVICE host port`, or `SERVICE host port host port`.
                    let payload = String::from_utf8_lossy(message.get_payload_bytes());
                    if !payload.split(' ').any(|word| word == sentinels.service) {
                        continue;
                    }
                    if message.get_channel_name() == "+try-failover" {
                        sentinels.record_try_failover(&address);
                    } else {
                        sentinels.catch_up(&address, &sentinel).await;
                    }
                }
            }
        }
        sleep(RETRY_DELAY).await;
    }
}
