//! A client that ignores the wait queue and uses plain `SET key token NX PX` and
//! compare-and-delete.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use futures_util::future::join_all;
use lock_runtime::{LockManager, current};
use lock_tests::{RedisServer, SOON, TIMEOUT, eventually, spawn, within};

use crate::support::{assert_all_acquire, connect, hold, polling_request, request, soon, start_waiter, until_queued};

const DELETE: &str =
    "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) else return 0 end";

#[tokio::test]
async fn waiters_acquire_after_foreign_lock_without_ttl_is_deleted() {
    let server = RedisServer::start();
    let locks = connect(&server).await;
    server.cli(&["SET", "lock:job", "foreign"]);
    // These waiters poll, because a foreign client sends no wake-up.
    let mut waiters: Vec<_> = (0..10).map(|_| start_waiter(polling_request(&locks))).collect();
    let early = tokio::time::timeout(SOON, &mut waiters[0]).await;
    assert!(early.is_err(), "a foreign lock was taken");
    assert_eq!(server.get("lock:job").as_deref(), Some("foreign"));
    assert_eq!(server.ttl("lock:job"), None, "a foreign lock was given a ttl");
    server.cli(&["DEL", "lock:job"]);
    assert_all_acquire(SOON, waiters).await;
}

#[tokio::test]
async fn foreign_client_cannot_acquire_during_hand_offs() {
    const MANY: usize = 40;
    let server = Arc::new(RedisServer::start());
    let locks = connect(&*server).await;
    let guard = hold(&locks).await;
    let waiters: Vec<_> = (0..MANY).map(|_| start_waiter(polling_request(&locks))).collect();
    until_queued(&*server, 1).await;
    let shared: Arc<Resource> = Arc::default();
    let foreign = shared.foreign_client(&server, "lock:job");
    guard.release().await.unwrap();
    let calls = waiters.into_iter().map(|call| {
        let shared = &shared;
        async move {
            let guard = call.await.unwrap();
            shared.enter("our call");
            tokio::time::sleep(Duration::from_millis(2)).await;
            guard.lease().ensure_held().unwrap();
            shared.leave();
            guard.release().await.unwrap();
        }
    });
    within(TIMEOUT, "all calls run", join_all(calls)).await;

    shared.end.store(true, Ordering::SeqCst);
    tokio::task::spawn_blocking(|| foreign.join().unwrap()).await.unwrap();
}

/// The resource that the lock protects. It panics if two holders overlap.
#[derive(Default)]
struct Resource {
    inside: Mutex<Option<&'static str>>,
    ours: AtomicUsize,
    foreign: AtomicUsize,
    end: AtomicBool,
}

impl Resource {
    fn enter(&self, id: &'static str) {
        let before = self.inside.lock().unwrap().replace(id);
        assert_eq!(before, None, "{id} overlaps with another holder");
    }

    fn leave(&self) {
        *self.inside.lock().unwrap() = None;
    }

    /// Starts a foreign client that acquires and releases the lock until `end` is set.
    fn foreign_client(self: &Arc<Resource>, server: &Arc<RedisServer>, key: &'static str) -> JoinHandle<()> {
        let (server, shared) = (Arc::clone(server), Arc::clone(self));
        std::thread::spawn(move || {
            while !shared.end.load(Ordering::SeqCst) {
                let token = format!("foreign {}", shared.foreign.load(Ordering::SeqCst));
                if server.cli(&["SET", key, &token, "NX", "PX", "600000"]) == "OK" {
                    shared.enter("a foreign client");
                    std::thread::sleep(Duration::from_millis(1));
                    shared.leave();
                    let deleted = server.cli(&["EVAL", DELETE, "1", key, &token]);
                    assert_eq!(deleted, "1", "the foreign client lost its lock");
                    shared.foreign.fetch_add(1, Ordering::SeqCst);
                }
            }
        })
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn foreign_client_and_waiters_both_progress_without_overlap() {
    let server = Arc::new(RedisServer::start());
    let shared: Arc<Resource> = Arc::default();
    let connect = || LockManager::builder().url(server.url()).namespace("").connect();
    let managers = [connect().await.unwrap(), connect().await.unwrap()];
    let ours: Vec<_> = (0..6)
        .map(|number| {
            let (locks, shared) = (managers[number % 2].clone(), Arc::clone(&shared));
            spawn(async move {
                while !shared.end.load(Ordering::SeqCst) {
                    let body = async {
                        assert!(current().unwrap().is_held());
                        shared.enter("our call");
                        tokio::time::sleep(Duration::from_millis(1)).await;
                        shared.leave();
                    };
                    polling_request(&locks).run(body).await.unwrap();
                    shared.ours.fetch_add(1, Ordering::SeqCst);
                    // Leave gaps in which none of our calls wants the lock.
                    tokio::time::sleep(Duration::from_millis(30)).await;
                }
            })
        })
        .collect();
    let foreign = shared.foreign_client(&server, "job");
    eventually("both clients make progress", TIMEOUT, async || {
        shared.ours.load(Ordering::SeqCst) > 50 && shared.foreign.load(Ordering::SeqCst) > 10
    })
    .await;
    shared.end.store(true, Ordering::SeqCst);
    for task in ours {
        within(SOON * 2, "our task ends", task).await.unwrap();
    }
    tokio::task::spawn_blocking(|| foreign.join().unwrap()).await.unwrap();
}

#[tokio::test]
async fn key_of_wrong_type_fails_all_waiters_and_stays_unchanged() {
    let server = RedisServer::start();
    let locks = connect(&server).await;
    server.cli(&["RPUSH", "lock:job", "a"]);
    let calls = (0..20).map(|_| request(&locks).acquire());
    for result in soon("all calls fail", join_all(calls)).await {
        let error = result.unwrap_err();
        assert!(!error.is_conflict() && !error.is_lost(), "{error:?}");
    }
    assert_eq!(server.cli(&["LRANGE", "lock:job", "0", "-1"]), "a");
    server.cli(&["DEL", "lock:job"]);
    hold(&locks).await.release().await.unwrap();
}
