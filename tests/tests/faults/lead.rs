//! `lead` while the server is unavailable.

use std::future::pending;
use std::time::Duration;

use lock_runtime::LockManager;
use lock_tests::{RedisServer, spawn, within};
use tokio::sync::mpsc::unbounded_channel;

use crate::support::LATE;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_comes_back_after_each_outage() {
    let mut server = RedisServer::start();
    server.kill();
    let locks = LockManager::builder().url(server.url()).connect_lazy().unwrap();
    let (began, mut leases) = unbounded_channel();
    let leading = spawn(async move {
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

#[tokio::test]
async fn a_standby_keeps_campaigning_while_logins_are_refused() {
    let (server, traces) = (RedisServer::start(), lock_tests::traces::Traces::of_process());
    server.user("app", "secret", &["+@all", "~*", "&*"]);
    server.cli(&["ACL", "SETUSER", "app", "off"]);
    let locks = LockManager::connect_lazy(server.url_with("app:secret@", "")).unwrap();
    let leading = spawn(locks.lock("refused standby").lead(async |_| "led"));
    let is_warning = |event: &lock_tests::traces::Traced| event.is_warning() && event.fields.say("refused standby");
    lock_tests::eventually("a warning", LATE, async || !traces.events(is_warning).is_empty()).await;
    server.cli(&["ACL", "SETUSER", "app", "on"]);
    assert_eq!(within(LATE, "a leader", leading).await.unwrap().unwrap(), "led");
}
