//! Tests of how wait queue entries expire and are cleaned up.

use super::*;
use crate::backend::{Release, Unavailability};

#[tokio::test]
async fn repeated_release_wakes_next_waiter() {
    let server = Server::start();
    let holder = Process::new(&server).await;
    let mut next = Process::new(&server).await;
    holder.acquire().await;
    next.join_queue().await;
    // Simulate a release that deleted the lock but whose reply was lost.
    let deleted: u64 = server.run(&["DEL", NAME]);
    assert_eq!(deleted, 1);
    assert_eq!(holder.release().await, Released::Missing);
    next.granted().await;
    assert!(next.holds(&server));
}

#[tokio::test]
async fn many_dead_waiters_are_skipped_at_once() {
    let server = Server::start();
    let holder = Process::new(&server).await;
    let mut next = Process::new(&server).await;
    holder.acquire().await;
    for number in 0..300 {
        let dead = match number % 2 {
            0 => format!("dead-{number}\n1 5000 1 1 1 nobody"),
            _ => format!("no-place-{number}"),
        };
        server.run::<()>(&["ZADD", QUEUE_KEY, "1", &dead]);
    }
    next.join_queue().await;
    holder.release().await;
    next.granted().await;
    next.release().await;
    assert!(queue_keys(&server).is_empty());
}

/// Lua's `unpack` fails at 8,000 values.
#[tokio::test]
async fn release_passes_lock_to_first_of_very_many_waiters() {
    let server = Server::start();
    let holder = Process::new(&server).await;
    let mut next = Process::new(&server).await;
    holder.acquire().await;
    next.join_queue().await;
    let later = |number| format!("later-{number}\n4000000000000 4000000000000 0 1 1 nobody");
    let entries: Vec<_> = (0..8_100).map(later).collect();
    let mut command = vec!["ZADD", QUEUE_KEY];
    command.extend(entries.iter().flat_map(|entry| ["4000000000000000", entry.as_str()]));
    server.run::<()>(&command);
    // The release reads every entry, which can take a busy machine longer than the client waits for
    // a reply. Redis finishes the script anyway, so the test awaits the script's effect. The longer
    // time limit keeps Redis from answering `BUSY` meanwhile.
    server.run::<()>(&["CONFIG", "SET", "lua-time-limit", "600000"]);
    let release = Release::new(AfterRelease::Nothing);
    match Backend::release(&holder.backend, &holder.claim, release, TIMEOUT).await {
        Ok(released) => {
            assert_eq!(released, Released::Done);
            next.granted().await;
        }
        Err(error) => assert_eq!(error.unavailability, Unavailability::Silent, "{error:?}"),
    }
    until("the grant", || next.holds(&server)).await;
}

#[tokio::test]
async fn queue_expires_with_its_last_waiter() {
    let server = Server::start();
    let holder = Process::new(&server).await;
    let dead = Process::new(&server).await;
    holder.acquire().await;
    assert!(queue_keys(&server).is_empty());
    dead.join_queue_with(QueueRequest {
        position_ttl: SHORT,
        ..REQUEST
    })
    .await;
    assert_eq!(queue_keys(&server), [QUEUE_KEY]);
    until("the end of the queue", || queue_keys(&server).is_empty()).await;
    // The longest `position_ttl` applies, even if a shorter one follows.
    dead.join_queue_with(QueueRequest {
        position_ttl: LONG,
        ..REQUEST
    })
    .await;
    Process::new(&server)
        .await
        .join_queue_with(QueueRequest {
            position_ttl: SHORT,
            ..REQUEST
        })
        .await;
    let left: i64 = server.run(&["PTTL", QUEUE_KEY]);
    assert!(left > 1_000_000, "{left}");
}

#[tokio::test]
async fn foreign_client_and_waiters_exclude_each_other() {
    let server = Server::start();
    let foreign = || server.run::<Option<String>>(&["SET", NAME, "foreign", "NX", "PX", "60000"]);
    let first = Process::new(&server).await;
    let mut second = Process::new(&server).await;
    assert!(foreign().is_some());
    first.join_queue().await;
    second.join_queue().await;
    server.run::<()>(&["DEL", NAME]);
    // The next acquire of any claim grants the lock to the first waiter.
    second.join_queue().await;
    assert!(first.holds(&server) && foreign().is_none());
    first.release().await;
    second.granted().await;
    assert!(foreign().is_none());
    // A foreign client may take the free lock before the waiters do.
    first.join_queue().await;
    server.run::<()>(&["DEL", NAME]);
    assert!(foreign().is_some());
    first.join_queue().await;
    server.run::<()>(&["DEL", NAME]);
    assert!(matches!(first.acquire().await, Acquired::Granted { .. }));
}

#[tokio::test]
async fn foreign_value_at_queue_key_is_ignored() {
    let server = Server::start();
    server.run::<()>(&["SET", QUEUE_KEY, "foreign"]);
    let first = Process::new(&server).await;
    let second = Process::new(&server).await;
    first.acquire().await;
    second.join_queue().await;
    assert_eq!(first.release().await, Released::Done);
    assert!(matches!(second.acquire().await, Acquired::Granted { .. }));
    assert_eq!(second.release().await, Released::Done);
    assert_eq!(server.run::<String>(&["GET", QUEUE_KEY]), "foreign");
    assert_eq!(server.run::<i64>(&["PTTL", QUEUE_KEY]), -1);
    assert_eq!(queue_keys(&server), [QUEUE_KEY]);
}

#[tokio::test]
async fn waiting_acquire_fails_on_key_of_wrong_type() {
    let server = Server::start();
    let process = Process::new(&server).await;
    server.run::<()>(&["RPUSH", NAME, "x"]);
    let request = AcquireRequest {
        queue: Some(REQUEST),
        ..AcquireRequest::new(LONG)
    };
    let reply = Backend::acquire(&process.backend, &process.claim, &request, TIMEOUT).await;
    let failure = reply.unwrap_err();
    assert_eq!(failure.kind, crate::backend::BackendErrorKind::WrongType);
    assert!(queue_keys(&server).is_empty());
}

#[tokio::test]
async fn locks_work_without_wait_queue_permissions() {
    let rules = [
        vec!["~lock:job", "~lock:distributed-lock:fence*", "&*", "+@all"],
        vec!["~*", "&*", "+@all", "-zadd", "-zrange", "-zrem"],
        vec!["~*", "resetchannels", "+@all"],
    ];
    for rules in rules {
        let server = Server::start();
        let words = [
            vec!["ACL", "SETUSER", "default", "reset", "on", "nopass"],
            rules.clone(),
        ]
        .concat();
        server.run::<()>(&words);
        let one = backend(&server);
        let two = backend(&server);
        let claims = ["one", "two"].map(|_| claim_of(NAME));
        let ask = async |backend: &RedisBackend, claim| acquire(backend, claim, REQUEST).await;
        let first = fence(&ask(&one, &claims[0]).await);
        let busy = ask(&two, &claims[1]).await;
        assert!(matches!(busy, Acquired::Refused(_)), "{rules:?}");
        assert_eq!(
            Backend::release(&one, &claims[0], Release::new(AfterRelease::Nothing), TIMEOUT)
                .await
                .unwrap(),
            Released::Done
        );
        assert!(fence(&ask(&two, &claims[1]).await) > first, "{rules:?}");
        assert_eq!(
            Backend::release(&two, &claims[1], Release::new(AfterRelease::Nothing), TIMEOUT)
                .await
                .unwrap(),
            Released::Done
        );
        assert_eq!(
            Backend::release(&two, &claims[1], Release::new(AfterRelease::Nothing), TIMEOUT)
                .await
                .unwrap(),
            Released::Missing
        );
    }
}

#[tokio::test]
async fn manager_reuses_one_channel_for_all_claims() {
    let server = Server::start();
    let channels = || server.run::<Vec<String>>(&["PUBSUB", "CHANNELS", "lock:distributed-lock:*"]);
    let backend = backend(&server);
    let first = Process::with(backend.clone()).await;
    let second = Process::with(backend.clone()).await;
    let heard = channels();
    assert_eq!(heard.len(), 1, "{heard:?}");
    drop((first, second));
    // The next claim uses the channel that is subscribed already.
    let claim = claim_of("lock:other");
    let mut subscription = Backend::subscribe(&backend, SubscribeTo::Grant(&claim));
    assert!(futures_util::FutureExt::now_or_never(subscription.ready()).is_some());
    assert_eq!(channels(), heard);
}

#[tokio::test]
async fn waiter_resubscribes_and_gets_grant_after_disconnect() {
    let server = Server::start();
    let holder = Process::new(&server).await;
    let mut next = Process::new(&server).await;
    holder.acquire().await;
    next.join_queue().await;
    server.run::<()>(&["CLIENT", "KILL", "TYPE", "pubsub"]);
    next.notified().await;
    timeout(TIMEOUT, next.subscription.ready())
        .await
        .expect("another subscription");
    next.join_queue().await;
    holder.release().await;
    next.granted().await;
    assert!(next.holds(&server));
}
