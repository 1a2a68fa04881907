//! A caller that is not polled, or whose thread is blocked, delays only calls for its own keys.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::future::{join, join_all};
use futures_util::{FutureExt as _, poll};
use lock_runtime::LockManager;
use lock_tests::common::{LONG, ms};
use lock_tests::{
    Backend, Fixture, Replication, SOON, TIMEOUT, Topology, each_backend, eventually, on_each_server, until_renewed,
    until_waited_for, within,
};
use tokio::sync::oneshot;

use crate::support::behind_proxy;

#[tokio::test]
async fn result_is_stored_while_caller_thread_is_blocked() {
    const TTL: Duration = Duration::from_secs(2);
    each_backend(async |fixture: Fixture| {
        let (locks, other) = (fixture.manager(), fixture.another_manager().clone());
        let ((began, has_begun), (ended, has_ended)) = (oneshot::channel(), oneshot::channel());
        // A second replica runs on its own thread, which the test does not block.
        let waiter = std::thread::spawn(move || {
            has_begun.blocking_recv().unwrap();
            let call = other
                .lock("job")
                .wait(TIMEOUT)
                .fingerprint(())
                .run_once(LONG, async { Ok::<u8, ()>(2) });
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.unwrap().block_on(call)
        });
        let call = locks.lock("job").ttl(TTL).fingerprint(()).run_once(LONG, async {
            began.send(()).unwrap();
            until_waited_for(locks, "job").await;
            ended.send(()).unwrap();
            Ok::<u8, ()>(1)
        });
        let block = async {
            has_ended.await.unwrap();
            waiter.join().unwrap()
        };
        let (first, second) = join(call, block).await;
        assert_eq!((first.unwrap(), second.unwrap()), (Ok(1), Ok(1)));
    })
    .await;
}

#[tokio::test]
async fn unpolled_calls_with_min_replicas_do_not_block_others() {
    let replication = Replication::start(1);
    let builder = LockManager::builder().url(replication.master.url()).min_replicas(1);
    let locks = builder.connect().await.unwrap();
    let call = |number| locks.lock(format!("job:{number}")).ttl(LONG).acquire().boxed();
    let mut neglected: Vec<_> = (0..50).map(call).collect();
    neglected.retain_mut(|call| call.now_or_never().is_none());
    drop(within(SOON, "another call", call(50)).await.unwrap());
    assert!(join_all(neglected).await.iter().all(Result::is_ok));
}

#[on_each_server]
#[tokio::test]
async fn unpolled_calls_do_not_prevent_reconnect(backend: Backend) {
    let (_server, proxy, locks) = behind_proxy(backend).await;
    let request = locks.lock("held").ttl(LONG).renew_every(ms(200));
    let guard = request.acquire().await.unwrap();
    proxy.refuse(true);
    proxy.cut();
    let mut neglected = Vec::new();
    for number in 0..4 {
        let refused = proxy.refused();
        let mut call = locks.lock(format!("job:{number}")).wait(LONG).acquire().boxed();
        assert!(poll!(&mut call).is_pending());
        neglected.push(call);
        eventually("a connection is refused", TIMEOUT, async || proxy.refused() > refused).await;
    }
    proxy.refuse(false);
    until_renewed(guard.lease()).await;
    assert!(join_all(neglected).await.iter().all(Result::is_ok));
}

#[tokio::test]
async fn blocked_caller_thread_does_not_count_as_outage() {
    let runs = AtomicUsize::new(0);
    for topology in [Topology::Redis, Topology::Postgres] {
        let fixture = Fixture::remote(topology, ms(20)).await;
        let request = fixture.manager().lock("job").wait(ms(200));
        let call = request.run(async { runs.fetch_add(1, Ordering::SeqCst) });
        let block = async { std::thread::sleep(ms(1_200)) };
        join(call, block).await.0.unwrap();
    }
    assert_eq!(runs.into_inner(), 2);
}
