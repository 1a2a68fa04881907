//! A lock is released wherever it is dropped, also where tokio restricts what code may do.

use std::cell::RefCell;
use std::future::pending;
use std::thread;

use lock_runtime::{LockGuard, LockManager};
use lock_tests::common::{Gate, LONG, free_soon, runtime, threaded_runtime};
use lock_tests::poll_until;

use crate::each_backend_or_store;
use crate::runtimes::block_on;

type Holder = Box<dyn Send>;

struct ReleaseOnDrop(Option<LockGuard>);

impl Drop for ReleaseOnDrop {
    fn drop(&mut self) {
        let guard = self.0.take().unwrap();
        guard.lease().ensure_held().unwrap();
        drop(block_on(guard.release()));
    }
}

/// Returns each kind of value that holds a lock, with its key.
async fn holders(locks: &LockManager) -> [(&'static str, Holder); 4] {
    let guard = async |key| locks.lock(key).ttl(LONG).acquire().await.unwrap();
    let (gate, request) = (Gate::default(), locks.lock("call").ttl(LONG));
    let inside = gate.clone();
    let mut call = Box::pin(request.run(async move { inside.pass().await }));
    poll_until(&mut call, gate.entered()).await;
    [
        ("guard", Box::new(guard("guard").await)),
        ("call", Box::new(call)),
        ("release", Box::new(guard("release").await.release())),
        ("blocking", Box::new(ReleaseOnDrop(Some(guard("blocking").await)))),
    ]
}

/// Gives each holder to `drop_it`, on a new thread.
async fn assert_releases(drop_it: fn(Holder)) {
    each_backend_or_store(async |fixture| {
        for (key, holder) in holders(fixture.manager()).await {
            thread::spawn(move || drop_it(holder)).join().unwrap();
            free_soon(fixture.another_manager(), key).await;
        }
    })
    .await;
}

async fn keep(_holder: Holder) {
    pending().await
}

#[tokio::test]
async fn inside_spawn_on_runtime_that_has_ended() {
    assert_releases(|holder| {
        let ended = threaded_runtime().handle().clone();
        let _entered = ended.enter();
        tokio::spawn(keep(holder));
    })
    .await;
}

#[tokio::test]
async fn while_runtime_ends() {
    assert_releases(|holder| drop(runtime().spawn(keep(holder)))).await;
    assert_releases(|holder| drop(threaded_runtime().spawn(keep(holder)))).await;
}

#[tokio::test]
async fn after_thread_locals_of_tokio_are_destroyed() {
    thread_local! {
        static HOLDER: RefCell<Option<Holder>> = const { RefCell::new(None) };
    }
    assert_releases(|holder| {
        // Thread-locals are destroyed in the reverse order of their first use.
        HOLDER.set(Some(holder));
        assert!(lock_runtime::current().is_none());
        // From now on, tokio's clock needs a thread-local too.
        runtime().block_on(async { tokio::time::pause() });
    })
    .await;
}
