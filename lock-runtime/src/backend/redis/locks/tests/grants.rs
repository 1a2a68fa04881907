//! Tests of how waiting claims are granted the lock and notified.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use super::*;

#[tokio::test]
async fn grant_survives_drop_of_waiting_future() {
    let server = Server::start();
    let holder = Process::new(&server).await;
    let mut next = Process::new(&server).await;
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
async fn first_waiter_gets_lock_while_server_is_out_of_memory() {
    let server = Server::start();
    let holder = Process::new(&server).await;
    let mut next = Process::new(&server).await;
    let last = fence(&holder.acquire().await);
    next.join_queue().await;
    server.run::<()>(&["CONFIG", "SET", "maxmemory", "1"]);
    assert_eq!(holder.release().await, Released::Done);
    let fence_of_grant = next.granted().await;
    assert!(next.holds(&server) && fence_of_grant > last);
    assert!(fence(&next.acquire().await) > fence_of_grant);
    assert_eq!(next.release().await, Released::Done);
    assert_eq!(crate::backend::redis::locks::tests::holder(&server), None);
}

#[tokio::test]
async fn contending_processes_never_overlap_or_miss_grant() {
    const PROCESSES: u64 = 8;
    const TURNS: u64 = 50;
    let server = Server::start();
    let taken = Arc::new(AtomicBool::new(false));
    let last = Arc::new(AtomicU64::new(0));
    let mut tasks = Vec::new();
    for _ in 0..PROCESSES {
        let backend = backend(&server);
        let taken = Arc::clone(&taken);
        let last = Arc::clone(&last);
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
    assert_eq!(crate::backend::redis::locks::tests::holder(&server), None);
    assert!(queue_keys(&server).is_empty());
}
