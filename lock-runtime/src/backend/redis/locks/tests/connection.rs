//! Tests that a slow connection is not mistaken for a dead one.

use redis::cmd;
use tokio::time::{Duration, timeout};

use super::{LONG, NAME, Server, backend};

#[tokio::test]
async fn late_replies_keep_connection_alive() {
    let server = Server::start();
    let backend = backend(&server);
    let deadline = backend.deadline(LONG).unwrap();
    let connection = backend.0.topology.link(NAME, &deadline).await.unwrap();
    // BLPOP delays this connection's replies. A new connection would reply first, but this one is
    // still alive.
    let slow = cmd("BLPOP").arg(("nothing", "0.1")).clone();
    for _ in 0..30 {
        drop(timeout(Duration::ZERO, connection.run_command(&slow, &deadline)).await);
    }
    assert!(connection.run_command(&cmd("PING"), &deadline).await.is_ok());
}
