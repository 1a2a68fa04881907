//! `lead` while the server is away.

use std::future::pending;
use std::time::Duration;

use lock_runtime::LockManager;
use lock_tests::{RedisServer, within};
use tokio::sync::mpsc::unbounded_channel;

use crate::support::LATE;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_comes_back_after_each_outage() {
    let mut server = RedisServer::start();
    server.kill();
    let locks = LockManager::builder().url(server.url()).connect_lazy().unwrap();
    let (began, mut leases) = unbounded_channel();
    let leading = tokio::spawn(async move {
        let request = locks.lock("projector").ttl(Duration::from_secs(3));
        let lead = request.lead(|lease| {
            began.send(lease).unwrap();
            pending::<()>()
        });
        lead.await
    });
    server.restart();
    let first = within(LATE, "a leader", leases.recv()).await.unwrap();
    server.kill();
    within(LATE, "the loss", first.lost()).await;
    assert!(leases.is_empty(), "nobody leads without a lock");
    server.restart();
    let second = within(LATE, "a new leader", leases.recv()).await.unwrap();
    assert!(second.is_held() && second.fence() > first.fence());
    leading.abort();
}
