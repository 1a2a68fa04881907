//! The observer must report each kind of violation, and nothing else.

mod redlock;
mod requests;
mod shared_locks;
mod shutdown;

use std::time::Duration;

use lock_runtime::{LockGuard, LockManager};
use lock_sim::observer::Observer;
use lock_sim::server::resp::Reply;
use lock_sim::server::{Server, ServerClock, SessionId};

const fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

/// Starts a server, and opens a connection to it.
fn start(clock: ServerClock) -> (Server, SessionId) {
    let mut server = Server::new("s1", clock);
    server.start(Duration::ZERO);
    let session = server.connect(tokio::sync::mpsc::unbounded_channel().0);
    (server, session)
}

/// A server on which `key` has `value` for a minute.
fn server_with(key: &[u8], value: &[u8]) -> Server {
    let (mut server, session) = start(ServerClock::default());
    let set = [b"SET".as_slice(), key, value, b"PX", b"60000"].map(<[u8]>::to_vec);
    assert_eq!(server.execute(session, &set, Duration::ZERO), Reply::OK);
    server
}

/// Returns a guard for `k0`. Each call returns a higher fencing token.
async fn guard() -> LockGuard {
    LockManager::in_memory().lock("k0").acquire().await.unwrap()
}

/// Asserts that the observer has found exactly these violations, each named by a part of its text.
#[track_caller]
fn assert_violations(observer: &Observer, parts: &[&str]) {
    let found = &observer.violations;
    let matches = found.len() == parts.len() && found.iter().zip(parts).all(|(text, part)| text.contains(part));
    assert!(matches, "{found:#?}");
}
