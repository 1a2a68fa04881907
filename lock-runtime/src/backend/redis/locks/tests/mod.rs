//! Tests of the wait queue and the connection that call the backend directly, against a real
//! server. The rules that all backends share are tested in `backend/tests/`.

mod connection;
mod grants;
mod positions;

use std::time::Duration;

use ::url::Url;
use tokio::time::{Instant, sleep, timeout};
use uuid::Uuid;

use crate::backend::net::settings::BackendSettings;
use crate::backend::redis::locks::RedisBackend;
use crate::backend::redis::test_server::{Server, started};
use crate::backend::{
    AcquireRequest, Acquired, AfterRelease, Backend, Claim, Notification, OwnerToken, QueueRequest, Release, Released,
    SubscribeTo, Subscription,
};
use crate::fence::Fence;
use crate::key::Key;

const TIMEOUT: Duration = Duration::from_secs(10);
const LONG: Duration = Duration::from_secs(3_600);
const SHORT: Duration = Duration::from_secs(2);
const NAME: &str = "lock:job";
const QUEUE_KEY: &str = "lock:distributed-lock:waiters:{201312}:job";

const REQUEST: QueueRequest = QueueRequest {
    request_number: 1,
    accepts_grant: true,
    position_ttl: LONG,
    arrival: None,
    waits_for: crate::backend::WaitsFor::All,
    only_looks: false,
    sleep: Duration::ZERO,
    fences: 1,
    calls: 1,
};

fn backend(server: &Server) -> RedisBackend {
    started(RedisBackend::single(&Url::parse(&server.url()).unwrap(), &BackendSettings::default()).unwrap())
}

/// One process, with one claim.
struct Process {
    backend: RedisBackend,
    claim: Claim,
    subscription: Box<dyn Subscription>,
}

impl Process {
    async fn new(server: &Server) -> Self {
        Self::with(backend(server)).await
    }

    async fn with(backend: RedisBackend) -> Self {
        let claim = claim_of(NAME);
        let mut subscription = Backend::subscribe(&backend, SubscribeTo::Grant(&claim));
        timeout(TIMEOUT, subscription.ready()).await.expect("the subscription");
        Self {
            backend,
            claim,
            subscription,
        }
    }

    async fn acquire_with(&self, queue: QueueRequest) -> Acquired {
        acquire(&self.backend, &self.claim, queue).await
    }

    async fn acquire(&self) -> Acquired {
        self.acquire_with(REQUEST).await
    }

    async fn join_queue_with(&self, request: QueueRequest) {
        let reply = self.acquire_with(request).await;
        assert!(matches!(reply, Acquired::Refused(_)), "{reply:?}");
    }

    async fn join_queue(&self) {
        self.join_queue_with(REQUEST).await;
    }

    async fn release(&self) -> Released {
        Backend::release(&self.backend, &self.claim, Release::new(AfterRelease::Nothing), TIMEOUT)
            .await
            .unwrap()
    }

    async fn notified(&mut self) {
        timeout(TIMEOUT, self.subscription.notified())
            .await
            .expect("a notification");
    }

    async fn granted(&mut self) -> Fence {
        loop {
            let notified = timeout(TIMEOUT, self.subscription.notified()).await.expect("the grant");
            if let Notification::Granted { fence, .. } = notified {
                return fence;
            }
        }
    }

    fn holds(&self, server: &Server) -> bool {
        holder(server).is_some_and(|value| {
            super::reply::without_waiters_flag(value.as_bytes()) == self.claim.value.text().as_bytes()
        })
    }
}

fn claim_of(name: &str) -> Claim {
    Claim {
        keys: Key::from(name).into(),
        value: OwnerToken::for_test(Uuid::new_v4().as_u128(), "tests"),
        is_contended: true,
    }
}

async fn acquire(backend: &RedisBackend, claim: &Claim, queue: QueueRequest) -> Acquired {
    let request = AcquireRequest {
        queue: Some(queue),
        ..AcquireRequest::new(LONG)
    };
    Backend::acquire(backend, claim, &request, TIMEOUT).await.unwrap()
}

fn fence(acquired: &Acquired) -> Fence {
    match acquired {
        Acquired::Granted { fences, .. } => fences.first,
        other => panic!("{other:?}"),
    }
}

fn holder(server: &Server) -> Option<String> {
    server.run(&["GET", NAME])
}

fn queue_keys(server: &Server) -> Vec<String> {
    server.run(&["KEYS", "lock:distributed-lock:waiters:*"])
}

async fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let start = Instant::now();
    while !holds() {
        assert!(start.elapsed() < TIMEOUT, "not in time: {what}");
        sleep(Duration::from_millis(2)).await;
    }
}
