//! Other clients that use the lock pattern from the Redis documentation. With an empty namespace,
//! their locks and ours exclude each other.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    reason = "a test that cannot go on fails, and says why"
)]

use std::time::Duration;

use lock_runtime::LockManager;
use lock_tests::common::LONG;
use lock_tests::{RedisServer, SOON, TIMEOUT, eventually, process};

const INSTALL: &str = "`cargo xtask ci --only interop` installs the other clients, and runs these tests";

async fn without_namespace() -> (RedisServer, LockManager) {
    let server = RedisServer::start();
    let builder = LockManager::builder().url(server.url()).namespace("");
    (server, builder.connect().await.unwrap())
}

/// Acquires as described in <https://redis.io/docs/latest/develop/clients/patterns/distributed-locks/>.
fn plain_acquire(server: &RedisServer, key: &str, token: &str, ttl: &str) -> bool {
    server.cli(&["SET", key, token, "NX", "PX", ttl]) == "OK"
}

/// Releases with the documented script, which deletes the key only if it has this token.
fn plain_release(server: &RedisServer, key: &str, token: &str) -> bool {
    let script = r#"if redis.call("get",KEYS[1]) == ARGV[1] then
        return redis.call("del",KEYS[1])
    else
        return 0
    end"#;
    server.cli(&["EVAL", script, "1", key, token]) == "1"
}

#[tokio::test]
async fn plain_client_excludes_us_until_it_releases() {
    let (server, manager) = without_namespace().await;
    assert!(plain_acquire(&server, "order:42", "theirs", "60000"));
    assert!(manager.lock("order:42").try_acquire().await.unwrap().is_none());
    let holder = manager.inspect("order:42").await.unwrap().expect("the lock is held");
    assert_eq!((holder.token(), holder.owner()), ("theirs", ""));
    assert!(holder.remaining() <= Duration::from_secs(60));
    assert!(plain_release(&server, "order:42", "theirs"));
    assert!(manager.lock("order:42").try_acquire().await.unwrap().is_some());
}

#[tokio::test]
async fn waiter_acquires_when_plain_clients_lock_expires() {
    let (server, manager) = without_namespace().await;
    assert!(plain_acquire(&server, "order:42", "theirs", "1000"));
    let waiting = manager.lock("order:42").wait(LONG).acquire();
    let woken = tokio::time::timeout(Duration::from_secs(1) + SOON, waiting).await;
    let _guard = woken.expect("woken").unwrap();
}

#[tokio::test]
async fn plain_client_can_neither_acquire_nor_release_our_lock() {
    let (server, manager) = without_namespace().await;
    let guard = manager.lock("order:42").acquire().await.unwrap();
    assert!(!plain_acquire(&server, "order:42", "theirs", "60000"));
    assert!(!plain_release(&server, "order:42", "theirs"));
    assert!(server.exists("order:42"));
    guard.release().await.unwrap();
    assert!(plain_acquire(&server, "order:42", "theirs", "60000"));
}

#[tokio::test]
async fn release_of_lost_lease_leaves_plain_clients_lock_alone() {
    let (server, manager) = without_namespace().await;
    let request = manager.lock("order:42").ttl(SOON).never_renew();
    let guard = request.acquire().await.unwrap();
    guard.lease().lost().await;
    eventually("the plain client has the lock", TIMEOUT, async || {
        plain_acquire(&server, "order:42", "theirs", "600000")
    })
    .await;
    assert!(guard.release().await.unwrap_err().is_lost());
    assert_eq!(server.get("order:42").as_deref(), Some("theirs"));
}

#[tokio::test]
async fn plain_lock_without_ttl_excludes_us() {
    let (server, manager) = without_namespace().await;
    server.cli(&["SET", "order:42", "theirs"]);
    assert!(manager.lock("order:42").try_acquire().await.unwrap().is_none());
    let holder = manager.inspect("order:42").await.unwrap().expect("the lock is held");
    assert_eq!(holder.remaining(), Duration::MAX);
}

fn output(program: &str, arguments: [&str; 2]) -> String {
    let output = process::command(program).args(arguments).output().expect(INSTALL);
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{errors}\n{INSTALL}");
    String::from_utf8_lossy(&output.stdout).trim().to_owned()
}

/// Runs `script` with `client` connected to `server`, and returns its output.
fn redis_py(server: &RedisServer, script: &str) -> String {
    let script = format!(
        "import redis\nfrom redis.lock import Lock\n\
         client = redis.Redis(host='127.0.0.1', port={})\n{script}",
        server.port()
    );
    output("python3", ["-c", &script])
}

const ACQUIRE: &str = "print(Lock(client, 'order:42', timeout=60).acquire(blocking=False))";

#[tokio::test]
async fn redis_py_can_neither_acquire_nor_release_our_lock() {
    let (server, manager) = without_namespace().await;
    let guard = manager.lock("order:42").acquire().await.unwrap();
    assert_eq!(redis_py(&server, ACQUIRE), "False");
    let script = "lock = Lock(client, 'order:42', timeout=60)\nlock.local.token = b'theirs'\n\
        try:\n    lock.release()\n    print('released')\nexcept redis.exceptions.LockError:\n    print('refused')";
    assert_eq!(redis_py(&server, script), "refused");
    assert!(server.exists("order:42"));
    guard.release().await.unwrap();
    assert_eq!(redis_py(&server, ACQUIRE), "True");
}

#[tokio::test]
async fn redis_py_excludes_us_until_it_releases() {
    let (server, manager) = without_namespace().await;
    let script = "lock = Lock(client, 'order:42', timeout=60)\nprint(lock.acquire(blocking=False))\nlock.release()";
    assert_eq!(redis_py(&server, script), "True");
    let guard = manager.lock("order:42").try_acquire().await.unwrap();
    guard.expect("the lock is free").release().await.unwrap();
    assert_eq!(redis_py(&server, ACQUIRE), "True");
    assert!(manager.lock("order:42").try_acquire().await.unwrap().is_none());
}

/// Runs `script` with a `redlock` for `server` that does not retry, and returns its output.
fn node_redlock(server: &RedisServer, script: &str) -> String {
    let script = format!(
        "const Redis = require('ioredis').default ?? require('ioredis');\n\
         const Redlock = require('redlock').default ?? require('redlock');\n\
         const redlock = new Redlock([new Redis({}, '127.0.0.1')], {{ retryCount: 0 }});\n\
         const key = ['order:42'];\n\
         (async () => {{ {script} }})().then(output => {{ console.log(output); process.exit(0); }});",
        server.port()
    );
    output("node", ["-e", &script])
}

const LOCK: &str = "return redlock.acquire(key, 60000).then(() => 'locked', () => 'refused');";

#[tokio::test]
async fn node_redlock_cannot_acquire_until_we_release() {
    let (server, manager) = without_namespace().await;
    let guard = manager.lock("order:42").acquire().await.unwrap();
    assert_eq!(node_redlock(&server, LOCK), "refused");
    guard.lease().ensure_held().unwrap();
    guard.release().await.unwrap();
    assert_eq!(node_redlock(&server, LOCK), "locked");
}

#[tokio::test]
async fn node_redlock_excludes_us_until_it_releases() {
    let (server, manager) = without_namespace().await;
    assert_eq!(node_redlock(&server, LOCK), "locked");
    assert!(manager.lock("order:42").try_acquire().await.unwrap().is_none());
    server.cli(&["DEL", "order:42"]);
    let script = "const lock = await redlock.acquire(key, 60000); await lock.release(); return 'released';";
    assert_eq!(node_redlock(&server, script), "released");
    let guard = manager.lock("order:42").try_acquire().await.unwrap();
    assert!(guard.is_some(), "the lock is free");
}

#[tokio::test]
async fn node_redlock_neither_extends_nor_releases_our_lock() {
    let (server, manager) = without_namespace().await;
    let guard = manager.lock("order:42").ttl(LONG).acquire().await.unwrap();
    // node-redlock can only extend or release a lock object. So acquire another key, and point that
    // object at our key.
    let held = "const held = await redlock.acquire(['another'], 60000); held.resources = key;\n\
        const refused = [];\n\
        await held.extend(600000).catch(() => refused.push('extend'));\n\
        await held.release().catch(() => refused.push('release'));\n\
        return refused.join();";
    let refused = node_redlock(&server, held);
    assert!(refused.contains("extend"), "{refused}");
    guard.lease().ensure_held().unwrap();
    assert!(server.exists("order:42"));
    guard.release().await.unwrap();
}
