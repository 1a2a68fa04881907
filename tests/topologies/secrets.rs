//! Passwords, private keys and redacted lock keys never appear in any output.

use std::error::Error;
use std::time::Duration;

use lock_runtime::{LockError, LockManager, Tls};
use lock_tests::sentinel_group::SentinelSetup;
use lock_tests::{
    Authority, ClusterGroup, Proxy, RedisServer, RedlockGroup, SentinelGroup, TIMEOUT, eventually, within,
};
use tracing::Level;

use crate::collector;
use crate::support::{
    CALL_LIMIT, LONG, acquire_when_available, assert_acquires, connect_error, hold_with_fast_renewal,
    until_not_renewed_for,
};

/// A password that appears nowhere else in this process.
const SECRET: &str = "correct-horse-battery";

/// Returns the `Display` and `Debug` output of the error and of all its sources.
fn texts(error: &LockError) -> Vec<String> {
    let mut texts = vec![error.to_string(), format!("{error:?}"), format!("{error:#?}")];
    let mut source = error.source();
    while let Some(error) = source {
        texts.extend([error.to_string(), format!("{error:?}")]);
        source = error.source();
    }
    texts
}

fn assert_absent(secret: &str, texts: &[String]) {
    for text in texts {
        assert!(!text.contains(secret), "a secret is in {text:?}");
    }
}

fn assert_not_traced(secret: &str) {
    assert_absent(secret, &collector::texts(Level::TRACE));
}

fn assert_no_secret_in(error: &LockError) {
    assert_absent(SECRET, &texts(error));
    assert_absent("%2Dhorse", &texts(error));
}

fn with_password() -> RedisServer {
    RedisServer::start_with(|config| {
        config.set("requirepass", SECRET);
    })
}

#[tokio::test]
async fn password_never_appears_in_errors_debug_output_or_traces() {
    collector::install();
    let server = with_password();
    let proxy = Proxy::to(&server);
    let url = proxy.url().replace("redis://", &format!("redis://:{SECRET}@"));
    let builder = LockManager::builder().url(url).default_ttl(LONG);
    assert!(!format!("{builder:?} {builder:#?}").contains(SECRET));
    let manager = builder.connect().await.unwrap();
    let guard = hold_with_fast_renewal(&manager, "secret:1").await;
    assert!(!format!("{manager:?} {guard:?} {:?}", guard.lease()).contains(SECRET));
    let holder = manager.inspect("secret:1").await.unwrap().unwrap();
    assert!(!format!("{holder:?} {}", holder.owner()).contains(SECRET));

    proxy.refuse(true);
    proxy.cut();
    until_not_renewed_for(guard.lease(), Duration::from_secs(1)).await;
    assert_no_secret_in(&manager.lock("secret:2").try_acquire().await.unwrap_err());
    proxy.refuse(false);
    drop(acquire_when_available(&manager, "secret:2").await);
    // Change the password, so that the next login fails.
    server.cli(&["CONFIG", "SET", "requirepass", "another"]);
    proxy.cut();
    assert_no_secret_in(&manager.lock("secret:3").try_acquire().await.unwrap_err());
    drop(guard);
    manager.shutdown(Duration::ZERO).await;
    assert_not_traced(SECRET);
}

#[tokio::test]
async fn wrong_password_is_not_echoed_on_any_topology() {
    collector::install();
    let server = RedisServer::start_with(|config| {
        config.set("requirepass", "another");
    });
    let group = RedlockGroup::start_with(3, |config| {
        config.set("requirepass", "another");
    });
    let sentinels = SentinelGroup::start_with(SentinelSetup {
        password: Some("another"),
        ..SentinelSetup::default()
    });
    let cluster = ClusterGroup::start();
    for node in cluster.nodes() {
        node.cli(&["CONFIG", "SET", "requirepass", "another"]);
    }
    let urls = [
        server.url_with(&format!(":{SECRET}@"), ""),
        server.url_with(&format!("{SECRET}:{SECRET}@"), ""),
        group.url().replace("redlock://", &format!("redlock://:{SECRET}@")),
        sentinels.url_with(&format!(":{SECRET}@"), "/mymaster"),
        cluster.url_with(&format!(":{SECRET}@"), ""),
    ];
    for (number, url) in urls.iter().enumerate() {
        let error = connect_error(url).await;
        // The second URL also has the secret as its user name, which errors may show.
        if number != 1 {
            assert_no_secret_in(&error);
        }
        assert!(error.to_string().contains("password"), "URL {number}: {error}");
    }
    let add_password = |url: &String| url.replace("redis://", &format!("redis://:{SECRET}@"));
    let builder = LockManager::builder().redlock(group.urls().iter().map(add_password));
    assert!(!format!("{builder:?}").contains(SECRET));
    assert_no_secret_in(&within(CALL_LIMIT, "connect", builder.connect()).await.unwrap_err());
}

#[tokio::test]
async fn invalid_url_error_does_not_echo_password() {
    let wrong = [
        "redlock://u:SECRET@127.0.0.1:99999",
        "redlock://u:SECRET@127.0.0.1:1/x",
        "redlock://u:SECRET@",
        "redis+sentinel://u:SECRET@127.0.0.1:1",
        "redis+sentinel://u:SECRET@127.0.0.1:x/mymaster",
        "redis+sentinel://u:SECRET@127.0.0.1:1/mymaster/x",
        "redis+cluster://u:SECRET@127.0.0.1:1/3",
        "redis+cluster://u:SECRET@/",
        "redis+cluster://u:SECRET@[::1",
        "redis+clutter://u:SECRET@127.0.0.1:1",
        "u:SECRET@127.0.0.1:1",
    ];
    for url in wrong {
        let url = url.replace("SECRET", SECRET);
        assert_no_secret_in(&connect_error(&url).await);
        let builder = LockManager::builder().redlock([url]);
        assert_no_secret_in(&within(CALL_LIMIT, "connect", builder.connect()).await.unwrap_err());
    }
}

#[tokio::test]
async fn private_key_never_appears_in_debug_output_or_traces() {
    collector::install();
    let authority = Authority::new();
    let server = authority.server_for_known_clients();
    let identity = authority.identity(&["client"]);
    let secret = identity.key.lines().nth(1).unwrap().to_owned();
    let bytes = format!("{:?}", &identity.key.as_bytes()[40..60]);
    let bytes = bytes.trim_matches(['[', ']']);
    let tls = Tls::new()
        .ca(authority.pem())
        .client(identity.certificate, identity.key);
    let url = format!("rediss://127.0.0.1:{}", server.port());
    let builder = LockManager::builder().url(url).default_ttl(LONG).tls(tls.clone());
    for text in [format!("{tls:?}"), format!("{builder:?}")] {
        assert!(!text.contains(&secret) && !text.contains(bytes), "{text}");
    }
    assert_acquires(&builder.connect().await.unwrap(), "job").await;
    assert_not_traced(&secret);
}

#[tokio::test]
async fn redact_keys_hides_keys_in_traces() {
    collector::install();
    let server = RedisServer::start();
    let builder = LockManager::builder()
        .url(server.url())
        .default_ttl(LONG)
        .redact_keys(true);
    let manager = builder.owner("redacting").connect().await.unwrap();
    let guard = hold_with_fast_renewal(&manager, "patient:mrs-miller").await;
    guard.release().await.unwrap();
    let guard = hold_with_fast_renewal(&manager, "patient:mrs-miller").await;
    server.cli(&["DEL", "lock:patient:mrs-miller"]);
    guard.lease().lost().await;
    drop(guard);
    let lost = hold_with_fast_renewal(&manager, "patient:mrs-miller").await;
    server.pause();
    until_not_renewed_for(lost.lease(), Duration::from_secs(1)).await;
    let result = within(CALL_LIMIT, "acquire", manager.lock("patient:mrs-miller").try_acquire());
    assert!(result.await.unwrap_err().is_unavailable());
    server.resume();
    lost.release().await.unwrap();
    assert_not_traced("miller");
    // All holds of one key must still show the same redacted key.
    eventually("each hold has its span", TIMEOUT, async || {
        spans_of("redacting").len() >= 3
    })
    .await;
    let keys = spans_of("redacting");
    assert!(!keys[0].is_empty(), "{keys:?}");
    assert!(keys.iter().all(|key| *key == keys[0]), "{keys:?}");
}

#[tokio::test]
async fn redact_keys_hides_keys_in_logged_errors() {
    use axum::response::IntoResponse;

    const KEY: &str = "patient:mr-okafor";
    let (traces, server) = (lock_tests::traces::Traces::of_process(), RedisServer::start());
    let locks = LockManager::builder()
        .url(server.url())
        .redact_keys(true)
        .connect()
        .await
        .unwrap();
    server.cli(&["LPUSH", &format!("lock:{KEY}"), "other data"]);
    let _campaign = locks.election(KEY).campaign().unwrap();
    let schedule = locks
        .schedule("rounds")
        .attempts_per_tick(2)
        .every(LONG * 1_000_000, |_| locks.lock(KEY).run(async {}));
    let invalid = locks.lock(KEY).ttl(Duration::ZERO).acquire().await.unwrap_err();
    for error in [
        invalid,
        lock_runtime::LockError::lost(KEY, lock_runtime::LostReason::Taken),
    ] {
        assert_eq!(error.into_response().status(), 500);
    }
    let lines = [
        "request failed",
        "stores other data",
        "it will be retried",
        "will not run again",
    ];
    let is_logged = |line: &&str| !traces.events(|event| event.fields.say(line)).is_empty();
    lock_tests::poll_until(
        schedule,
        eventually("all are logged", TIMEOUT, async || lines.iter().all(is_logged)),
    )
    .await;
    assert_not_traced("okafor");
}

/// Returns the keys in the spans of this owner's holds.
fn spans_of(owner: &str) -> Vec<String> {
    let texts = collector::texts(Level::TRACE);
    let spans = texts.iter().filter(|text| text.contains(&format!("owner={owner} ")));
    spans
        .filter_map(|text| text.split("key=").nth(1)?.split(' ').next().map(str::to_owned))
        .collect()
}
