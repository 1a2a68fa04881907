//! [`Link`]: a program's way to a server whose network fails, and when that was really away.

use std::pin::pin;
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Wake};
use std::thread;
use std::time::{Duration, Instant};

use lock_runtime::LockManager;
use lock_tests::common::{ms, runtime};
use lock_tests::{ClusterGroup, Proxy, Server};
use tokio::sync::Notify;
use tokio::time::sleep;

use crate::program::NetworkFault;

/// Longer than the first attempt of a call.
const PAUSE: Duration = ms(1_200);
/// Longer than both attempts.
const DEAD_FOR: Duration = ms(3_000);
const DEAD_NODE: usize = 0;

pub(super) struct Link {
    namespace: String,
    servers: Servers,
    /// When the network has failed.
    pub(super) outage: Absences,
    slow: Arc<Absences>,
}

enum Servers {
    /// Only the first replica uses the proxy.
    Single { url: String, proxy: Proxy },
    /// All replicas lose the same node.
    Cluster(ClusterGroup),
}

impl Link {
    /// `slow` comes from [`watch`], for this server.
    pub(super) fn to(server: &dyn Server, slow: &Arc<Absences>, namespace: String) -> Self {
        let url = server.url();
        let proxy = Proxy::to(server);
        Self {
            namespace,
            servers: Servers::Single { url, proxy },
            outage: Absences::default(),
            slow: Arc::clone(slow),
        }
    }

    pub(super) fn to_new_cluster(namespace: String) -> Self {
        let group = ClusterGroup::behind_proxies();
        let on_healthy_node = format!("{{{}}}", group.key_on(DEAD_NODE + 1, "witness"));
        Self {
            namespace,
            outage: Absences::default(),
            slow: watch(group.url(), on_healthy_node),
            servers: Servers::Cluster(group),
        }
    }

    pub(super) fn url_for(&self, replica: usize) -> String {
        match &self.servers {
            Servers::Single { proxy, .. } if replica == 0 => proxy.url(),
            Servers::Single { url, .. } => url.clone(),
            Servers::Cluster(group) => group.url(),
        }
    }

    /// Returns the proxy that fails.
    pub(super) fn proxy(&self) -> &Proxy {
        match &self.servers {
            Servers::Single { proxy, .. } => proxy,
            Servers::Cluster(group) => group.proxy(DEAD_NODE),
        }
    }

    pub(super) async fn fail(&self, fault: NetworkFault, first: &LockManager) {
        let proxy = self.proxy();
        match fault {
            NetworkFault::Outage(length) => {
                self.outage.begin();
                proxy.refuse(true);
                proxy.cut();
                sleep(length).await;
                proxy.refuse(false);
                self.outage.end();
            }
            NetworkFault::DeadConnections => {
                proxy.freeze_senders_of(&self.namespace);
                sleep(DEAD_FOR).await;
                proxy.cut();
                proxy.thaw();
            }
            NetworkFault::Pauses => {
                // Otherwise hardly a request is in flight when a pause begins.
                proxy.set_rtt(ms(40));
                for _ in 0..2 {
                    pause_thread_of(first).await;
                }
                proxy.set_rtt(Duration::ZERO);
            }
        }
    }

    /// Returns true if the server of `key` has been away for this replica's manager `since` then.
    pub(super) fn was_away(&self, replica: usize, key: &str, since: Instant) -> bool {
        let is_affected = match &self.servers {
            Servers::Single { .. } => replica == 0,
            Servers::Cluster(group) => group.node_of(&format!("{}{key}", self.namespace)) == DEAD_NODE,
        };
        self.slow.any_since(since) || (is_affected && self.outage.any_since(since))
    }
}

/// Blocks the manager's background thread, with a waker that this thread calls for a reply.
async fn pause_thread_of(locks: &LockManager) {
    #[derive(Default)]
    struct Blocks {
        ended: Notify,
    }

    impl Wake for Blocks {
        fn wake(self: Arc<Self>) {
            thread::sleep(PAUSE);
            self.ended.notify_one();
        }
    }

    let blocks = Arc::new(Blocks::default());
    let waker = Arc::clone(&blocks).into();
    let mut request = pin!(locks.inspect("any"));
    if request.as_mut().poll(&mut Context::from_waker(&waker)).is_pending() {
        blocks.ended.notified().await;
    }
}

/// When a server has last been away.
#[derive(Default)]
pub(crate) struct Absences(Mutex<Last>);

#[derive(Default)]
enum Last {
    #[default]
    Never,
    Now,
    Until(Instant),
}

impl Absences {
    pub(super) fn begin(&self) {
        *self.0.lock().unwrap() = Last::Now;
    }

    pub(super) fn end(&self) {
        *self.0.lock().unwrap() = Last::Until(Instant::now());
    }

    fn any_since(&self, time: Instant) -> bool {
        match *self.0.lock().unwrap() {
            Last::Never => false,
            Last::Now => true,
            Last::Until(end) => end >= time,
        }
    }
}

/// On a busy machine, a server can be silent for real. So a witness logs in and takes a lock once a
/// second, and records when that is slow.
pub(crate) fn watch(url: String, key: String) -> Arc<Absences> {
    let slow = Arc::new(Absences::default());
    let record = Arc::downgrade(&slow);
    thread::spawn(move || runtime().block_on(witness(&url, &key, &record)));
    slow
}

async fn witness(url: &str, key: &str, record: &Weak<Absences>) {
    while let Some(slow) = record.upgrade() {
        let locks = LockManager::connect_lazy(url).unwrap();
        let mut call = pin!(locks.lock(key).run(async {}));
        if tokio::time::timeout(ms(700), &mut call).await.is_err() {
            slow.begin();
            drop(call.await);
            slow.end();
        }
        drop(slow);
        sleep(Duration::from_secs(1)).await;
    }
}
