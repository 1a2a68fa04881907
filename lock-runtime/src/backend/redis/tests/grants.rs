//! Tests of how waiting claims are granted the lock and notified.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use super::*;

#[tokio::test]
async fn waiting_processes_get_lock_in_arrival_order() {
    let server = Server::start();
    let first = Process::new(&server).await;
    let mut last = fence(&first.acquire().await);
    let mut waiters = Vec::new();
    for _ in 0..5 {
        let process = Process::new(&server).await;
        process.join_queue().await;
        waiters.push(process);
    }
    // Another request does not change the queue position.
    for process in waiters.iter().rev() {
        process.join_queue().await;
    }
    assert_eq!(first.release().await, Released::Done);
    for process in &mut waiters {
        let fence = process.granted().await;
        assert!(process.holds(&server) && fence > last);
        last = fence;
        assert_eq!(process.release().await, Released::Done);
    }
    assert_eq!(holder(&server), None);
}

#[tokio::test]
async fn grant_by_release_has_short_ttl_until_reacquired() {
    let server = Server::start();
    let (holder, mut next) = (Process::new(&server).await, Process::new(&server).await);
    holder.acquire().await;
    let grant_ttl = Duration::from_secs(60);
    next.join_queue_with(QueueRequest { grant_ttl, ..REQUEST }).await;
    holder.release().await;
    let granted = next.granted().await;
    assert!(remaining(&server) <= grant_ttl);
    assert!(fence(&next.acquire().await) > granted);
    assert!(remaining(&server) > grant_ttl);
}

#[tokio::test]
async fn claim_recovers_missed_grant_by_acquiring() {
    let server = Server::start();
    let (holder, next) = (Process::new(&server).await, Process::new(&server).await);
    holder.acquire().await;
    next.join_queue().await;
    // Drops the subscription, so that the message is lost.
    let Process {
        backend,
        claim,
        subscription,
        ..
    } = next;
    drop(subscription);
    holder.release().await;
    let reply = crate::backend::redis::tests::acquire(&backend, &claim, REQUEST).await;
    assert!(matches!(reply, Acquired::Granted { .. }), "{reply:?}");
}

#[tokio::test]
async fn grant_survives_drop_of_waiting_future() {
    let server = Server::start();
    let (holder, mut next) = (Process::new(&server).await, Process::new(&server).await);
    holder.acquire().await;
    next.join_queue().await;
    for _ in 0..3 {
        let _ = timeout(Duration::from_millis(1), next.subscription.notified()).await;
    }
    holder.release().await;
    until("the grant", || next.holds(&server)).await;
    next.granted().await;
}

#[tokio::test]
async fn repeated_release_does_not_end_next_lease() {
    let server = Server::start();
    let (holder, mut next) = (Process::new(&server).await, Process::new(&server).await);
    holder.acquire().await;
    next.join_queue().await;
    assert_eq!(holder.release().await, Released::Done);
    assert_eq!(holder.release().await, Released::Taken);
    next.granted().await;
    assert!(next.holds(&server));
}

#[tokio::test]
async fn blocks_of_fences_never_overlap() {
    let server = Server::start();
    let request = QueueRequest { fences: 600, ..REQUEST };
    let holder = Process::new(&server).await;
    let first = fence(&holder.acquire_with(request).await);
    let mut next = Process::new(&server).await;
    next.join_queue_with(request).await;
    holder.release().await;
    let second = next.granted().await;
    assert!(second.get() >= first.get() + request.fences);
    next.release().await;
    let third = Process::new(&server).await;
    let (ttl, queue) = (LONG, None);
    let plain = Backend::acquire(
        &third.backend,
        &third.claim,
        &AcquireRequest {
            queue,
            ..AcquireRequest::new(ttl)
        },
        TIMEOUT,
    )
    .await;
    let plain = fence(&plain.unwrap());
    assert!(plain.get() >= second.get() + request.fences);
    // Draw more token blocks than fit into one millisecond of the server's clock.
    let mut last = plain.get();
    for _ in 0..50 {
        let first = fence(&third.acquire_with(request).await).get();
        assert!(first > last);
        last = first + request.fences - 1;
    }
}

#[tokio::test]
async fn forced_release_grants_lock_to_first_waiter() {
    let server = Server::start();
    let (holder, mut next) = (Process::new(&server).await, Process::new(&server).await);
    holder.acquire().await;
    next.join_queue().await;
    let request = crate::backend::ForceRelease {
        name: NAME,
        by: "an operator",
        only: None,
    };
    let released = crate::backend::Admin::force_release(&holder.backend, request, TIMEOUT);
    assert!(released.await.unwrap());
    next.granted().await;
    assert!(next.holds(&server));
}

#[tokio::test]
async fn first_waiter_gets_lock_while_server_is_out_of_memory() {
    let server = Server::start();
    let (holder, mut next) = (Process::new(&server).await, Process::new(&server).await);
    let last = fence(&holder.acquire().await);
    next.join_queue().await;
    server.run::<()>(&["CONFIG", "SET", "maxmemory", "1"]);
    assert_eq!(holder.release().await, Released::Done);
    let fence_of_grant = next.granted().await;
    assert!(next.holds(&server) && fence_of_grant > last);
    assert!(fence(&next.acquire().await) > fence_of_grant);
    assert_eq!(next.release().await, Released::Done);
    assert_eq!(crate::backend::redis::tests::holder(&server), None);
}

#[tokio::test]
async fn release_that_keeps_lock_taken_notifies_first_waiter() {
    let server = Server::start();
    let (holder, mut next) = (Process::new(&server).await, Process::new(&server).await);
    holder.acquire().await;
    next.join_queue().await;
    let rest = Duration::from_secs(60);
    assert_eq!(holder.release_with(AfterRelease::TakenFor(rest)).await, Released::Done);
    next.notified().await;
    match next.acquire().await {
        Acquired::Refused(refusal) => assert!(refusal.holders[0].remaining <= Some(rest + Duration::from_millis(1))),
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn contending_processes_never_overlap_or_miss_grant() {
    const PROCESSES: u64 = 8;
    const TURNS: u64 = 50;
    let server = Server::start();
    let (taken, last) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
    let mut tasks = Vec::new();
    for _ in 0..PROCESSES {
        let backend = backend(&server);
        let (taken, last) = (Arc::clone(&taken), Arc::clone(&last));
        tasks.push(async move {
            for _ in 0..TURNS {
                let mut process = Process::with(backend.clone()).await;
                let fence = match process.acquire().await {
                    Acquired::Granted { fences, .. } => fences.first,
                    // Do not send another acquire, which would hide a lost grant.
                    _ => process.granted().await,
                };
                assert!(!taken.swap(true, Ordering::SeqCst), "two hold the lock");
                assert!(last.swap(fence.get(), Ordering::SeqCst) < fence.get());
                tokio::task::yield_now().await;
                taken.store(false, Ordering::SeqCst);
                assert_eq!(process.release().await, Released::Done);
            }
        });
    }
    futures_util::future::join_all(tasks).await;
    assert_eq!(crate::backend::redis::tests::holder(&server), None);
    assert!(queue_keys(&server).is_empty());
}
