//! Tests with slow, duplicated and denied requests, high contention, and cancelled callers.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use kube::client::Body;
use lock_kubernetes::LeaseStore;
use lock_runtime::store::{LockStore, Ownership};
use lock_tests::{Proxy, at_rate, drop_at_each_await, eventually};
use tokio::sync::Notify;

use crate::support::{API_TIMEOUT, LONG_TTL, Namespace, Request, Response, client, manager, secs, through};

fn reply(code: u16) -> Response {
    Ok(http::Response::builder().status(code).body(Body::empty()).unwrap())
}

/// Runs `slow` with a store whose first write is delayed until `fast` has finished. `edit` may
/// change the Lease in the response to that write.
async fn with_delayed_write<S, F>(
    namespace: &Namespace,
    edit: fn(&mut serde_json::Value),
    slow: impl AsyncFnOnce(LeaseStore) -> S,
    fast: impl Future<Output = F>,
) -> (S, F) {
    let signals = Arc::new((AtomicBool::new(true), Notify::new(), Notify::new()));
    let (_, arrived, proceed) = &*Arc::clone(&signals);
    let delay = move |real: kube::Client, request: Request| {
        let signals = Arc::clone(&signals);
        async move {
            let (is_first, arrived, proceed) = &*signals;
            if request.method() == "GET" || !is_first.swap(false, Ordering::SeqCst) {
                return real.send(request).await;
            }
            arrived.notify_one();
            proceed.notified().await;
            let (head, body) = real.send(request).await?.into_parts();
            let mut lease = serde_json::from_slice(&body.collect_bytes().await?).unwrap();
            edit(&mut lease);
            Ok(http::Response::from_parts(head, lease.to_string().into_bytes().into()))
        }
    };
    let client = through(&namespace.server.admin_config(""), delay).await;
    tokio::join!(
        slow(LeaseStore::new(client, kube::Client::send, &namespace.name)),
        async {
            arrived.notified().await;
            let output = fast.await;
            proceed.notify_one();
            output
        }
    )
}

/// A starting API server briefly denies requests, which must not fail waiting calls. That window is
/// hard to hit, so the test removes the permission instead.
#[tokio::test(flavor = "multi_thread")]
async fn denial_is_temporary_after_earlier_success_or_outage() {
    let namespace = Namespace::new();
    namespace.kubectl_with(&["apply", "-f-"], include_str!("../../examples/role.yaml"));
    namespace.until_allowed("my-controller", "get", "leases/my-controller");
    let token = namespace.kubectl(&["create", "token", "my-controller"]);
    let proxy = Proxy::to_port(namespace.server.port());
    let config = namespace.server.config(proxy.port(), "", Some(token.trim()));
    let connect = async || namespace.store_with(&config).await.0;
    let (has_worked, was_down, is_new) = (connect().await, connect().await, connect().await);
    has_worked.inspect("my-controller").await.unwrap();
    namespace.kubectl(&["delete", "rolebinding", "my-controller-leader-election"]);
    eventually("the denial", API_TIMEOUT, async || {
        connect().await.inspect("my-controller").await.is_err()
    })
    .await;
    proxy.refuse(true);
    assert!(was_down.inspect("my-controller").await.unwrap_err().is_outage());
    proxy.refuse(false);
    for (store, is_permanent) in [(was_down, false), (is_new, true), (has_worked, false)] {
        let error = store.inspect("my-controller").await.unwrap_err();
        assert!(error.to_string().contains("is forbidden"), "{error}");
        assert_eq!((error.is_permanent(), error.is_outage()), (is_permanent, false));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn untrusted_certificate_is_no_outage() {
    let server = Namespace::new().server;
    let config = kube::Config::new(format!("https://127.0.0.1:{}", server.port()).parse().unwrap());
    let store = LeaseStore::new(kube::Client::try_from(config).unwrap(), kube::Client::send, "shop");
    let error = store.inspect("a").await.unwrap_err();
    assert!(
        error.to_string().contains("certificate") && !error.is_outage(),
        "{error}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn delayed_renewal_does_not_shorten_lease() {
    let namespace = Namespace::new();
    let direct = namespace.store().await;
    direct.try_acquire("a", "token", LONG_TTL).await.unwrap().unwrap();
    let renew = async |store: LeaseStore| store.renew("a", "token", LONG_TTL).await;
    let overtake = async {
        tokio::time::sleep(secs(4)).await;
        let sent = Instant::now();
        assert_eq!(direct.renew("a", "token", LONG_TTL).await.unwrap(), Ownership::Held);
        sent
    };
    let (late, sent) = with_delayed_write(&namespace, |_| {}, renew, overtake).await;
    assert_eq!(late.unwrap(), Ownership::Held);
    // Add a second, because the API server's timestamps are rounded down.
    let remaining = direct.inspect("a").await.unwrap().unwrap().remaining + secs(1);
    assert!(remaining + sent.elapsed() >= LONG_TTL, "{remaining:?}");
}

/// Simulates an admission webhook that delays a creation after `creationTimestamp` is set. The test
/// delays the request, and backdates the timestamp in the response.
#[tokio::test(flavor = "multi_thread")]
async fn fencing_token_increases_despite_slow_lease_creation() {
    let namespace = Namespace::new();
    let backdate =
        |lease: &mut serde_json::Value| lease["metadata"]["creationTimestamp"] = "2020-01-01T00:00:00Z".into();
    let acquire = async |store: LeaseStore| store.try_acquire("a", "slow", LONG_TTL).await.unwrap();
    let overtake = async {
        tokio::time::sleep(secs(1)).await;
        let fence = namespace.store().await.try_acquire("a", "fast", LONG_TTL).await;
        namespace.kubectl(&["delete", "lease", "a"]);
        fence.unwrap()
    };
    let (later, earlier) = with_delayed_write(&namespace, backdate, acquire, overtake).await;
    assert!(later.unwrap() > earlier.unwrap());
}

/// By default, kube sends a request again after a 504.
#[tokio::test(flavor = "multi_thread")]
async fn renew_and_release_succeed_if_request_is_duplicated() {
    let namespace = Namespace::new();
    let repeat = async |real: kube::Client, request: Request| {
        let (head, body) = request.into_parts();
        let body = body.collect_bytes().await?;
        real.send(Request::from_parts(head.clone(), body.clone().into()))
            .await?;
        real.send(Request::from_parts(head, body.into())).await
    };
    namespace
        .store()
        .await
        .try_acquire("a", "token", LONG_TTL)
        .await
        .unwrap()
        .unwrap();
    let store = LeaseStore::new(
        through(&namespace.server.admin_config(""), repeat).await,
        kube::Client::send,
        &namespace.name,
    );
    assert_eq!(store.renew("a", "token", LONG_TTL).await.unwrap(), Ownership::Held);
    assert_eq!(store.release("a", "token").await.unwrap(), Ownership::Held);
}

#[tokio::test(flavor = "multi_thread")]
async fn closed_or_denied_watch_returns_error() {
    let namespace = Namespace::new();
    namespace
        .store()
        .await
        .try_acquire("a", "token", LONG_TTL)
        .await
        .unwrap()
        .unwrap();
    for code in [200, 403, 502] {
        let proxy = move |real: kube::Client, request: Request| async move {
            if request.uri().to_string().contains("watch=true") {
                reply(code)
            } else {
                real.send(request).await
            }
        };
        let store = LeaseStore::new(
            through(&namespace.server.admin_config(""), proxy).await,
            kube::Client::send,
            &namespace.name,
        );
        assert!(store.released("a").await.is_err(), "{code}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn undeletable_lease_does_not_stop_cleanup() {
    let namespace = Namespace::new();
    let protect = async |real: kube::Client, request: Request| {
        let is_protected = request.method() == "DELETE" && request.uri().path().ends_with("/a");
        if is_protected {
            reply(403)
        } else {
            real.send(request).await
        }
    };
    let client = through(&namespace.server.admin_config(""), protect).await;
    let store = LeaseStore::new(client, kube::Client::send, &namespace.name);
    for key in ["a".to_owned()]
        .into_iter()
        .chain((0..100).map(|number| format!("b{number}")))
    {
        store.try_acquire(&key, "token", LONG_TTL).await.unwrap().unwrap();
        store.release(&key, "token").await.unwrap();
    }
    let names = || namespace.kubectl(&["get", "leases", "-ojsonpath={.items[*].metadata.name}"]);
    eventually("the cleanup", API_TIMEOUT * 2, async || names() == "a").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn contended_lock_has_one_holder_and_dropped_call_releases_it() {
    let namespace = Namespace::new();
    let proxy = Proxy::with_rtt(namespace.server.port(), Duration::from_millis(40));
    let (store, _) = namespace
        .store_with(&namespace.server.config(proxy.port(), "", None))
        .await;
    let (locks, other) = (manager(store, "web-1"), namespace.manager("web-2").await);

    // On a busy machine, the first round can time out in its hundred TLS handshakes.
    let mut round = 0;
    eventually("a round in which all calls get a reply", API_TIMEOUT, async || {
        round += 1;
        let calls = join_all((0..100).map(|_| locks.lock(format!("crowded-{round}")).try_acquire())).await;
        let holders = calls.iter().flatten().flatten().count();
        let is_answered = calls.iter().all(Result::is_ok);
        assert!(holders == 1 || (holders == 0 && !is_answered), "{holders} holders");
        is_answered
    })
    .await;

    // The ttl is far longer than the wait, so only a release lets the other manager in.
    let call = || {
        locks
            .lock("a")
            .ttl(LONG_TTL)
            .wait(API_TIMEOUT)
            .run(tokio::task::yield_now())
    };
    let is_free = async || other.lock("a").wait(API_TIMEOUT).run(async {}).await.unwrap();
    drop_at_each_await(call, is_free).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn lease_survives_pool_of_dead_connections() {
    let namespace = Namespace::new();
    let proxy = Proxy::with_rtt(namespace.server.port(), Duration::from_millis(40));
    let (client, _) = client(&namespace.server.config(proxy.port(), "", None)).await;
    let locks = manager(
        LeaseStore::new(client.clone(), kube::Client::send, &namespace.name),
        "web-1",
    );
    let request = locks.lock("a").ttl(secs(20)).renew_every(secs(2));
    let guard = request.acquire().await.unwrap();
    while proxy.connections() < 30 {
        join_all((0..30).map(|_| client.apiserver_version())).await;
    }

    proxy.hold_back();
    let renewed_at = || namespace.lease("a")["spec"]["renewTime"].clone();
    // A renewal that was already in flight may change the Lease once.
    for _ in 0..2 {
        let before = renewed_at();
        eventually("a renewal", API_TIMEOUT, async || {
            assert!(guard.lease().is_held());
            renewed_at() != before
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_server_gets_at_most_two_probes_per_second() {
    let namespace = Namespace::new();
    let proxy = Proxy::to_port(namespace.server.port());
    let config = namespace.server.config(proxy.port(), "", None);
    let (store, requests) = namespace.store_with(&config).await;
    proxy.delay(secs(2));
    let began = Instant::now();
    for call in at_rate(10, 50, |_| store.inspect("a")).await {
        call.output.unwrap();
    }
    let requests = requests.lock().unwrap();
    let probes = requests.iter().filter(|request| request.ends_with("/livez")).count();
    let limit = 31 + 2 * usize::try_from(began.elapsed().as_secs()).unwrap();
    assert!((1..=limit).contains(&probes), "{probes} probes");
}
