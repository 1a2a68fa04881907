//! A slow link and a starved process, and what the first replica must still get done there.

use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Wake};
use std::thread;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use lock_runtime::LockManager;
use lock_tests::Proxy;
use lock_tests::common::ms;
use tokio::runtime::Handle;
use tokio::time::{sleep, timeout};

use super::network::Link;
use super::replica::Replica;
use super::{OnDrop, lists};
use crate::program::Strain;

const WITNESS_TTL: Duration = ms(3_000);
/// Three times the limit of a call that does not wait.
const CALL_LIMIT: Duration = ms(15_000);

pub(super) async fn apply(strain: Strain, replica: &Replica, link: &Link) {
    let proxy = link.proxy();
    match strain {
        Strain::SlowLink => beside_lease(replica, link, fill_slow_link(replica, proxy)).await,
        Strain::Starved => {
            let _starving = starve(&replica.own).await;
            beside_lease(replica, link, async {
                sleep(WITNESS_TTL).await;
                true
            })
            .await;
        }
        Strain::StarvedWithFrozenServer => {
            let _starving = starve(&replica.own).await;
            link.outage.begin();
            proxy.freeze();
            let call = timeout(CALL_LIMIT, replica.own.lock("witness").try_acquire()).await;
            proxy.thaw();
            link.outage.end();
            replica.history().check(call.is_ok(), "every call ends");
        }
    }
}

/// `work` returns false if a call has failed.
async fn beside_lease(replica: &Replica, link: &Link, work: impl Future<Output = bool>) {
    let began = Instant::now();
    let guard = replica.own.lock("witness").ttl(WITNESS_TTL).acquire().await;
    let has_succeeded = work.await;
    let is_held = guard.is_ok_and(|guard| guard.lease().is_held());
    let is_healthy = !link.was_away(0, "witness", began);
    let mut history = replica.history();
    history.check(is_held || !is_healthy, "no lease is lost beside a healthy server");
    history.check(has_succeeded || !is_healthy, "no list fails beside a healthy server");
}

/// The lists take longer than the witness's ttl.
async fn fill_slow_link(replica: &Replica, proxy: &Proxy) -> bool {
    proxy.set_bandwidth(4_000_000);
    let are_stored = join_all([3, 3, 3].map(|jobs| lists::enqueue(replica, jobs))).await;
    proxy.set_bandwidth(u32::MAX);
    !are_stored.contains(&false)
}

/// Blocks the manager's background thread for 300 ms in each 500, until the result is dropped.
async fn starve(locks: &LockManager) -> OnDrop<impl FnMut()> {
    let task = background_runtime(locks).await.spawn(async {
        loop {
            sleep(ms(200)).await;
            thread::sleep(ms(300));
        }
    });
    OnDrop(move || task.abort())
}

/// Finds the manager's runtime, with a waker that this runtime calls for a reply.
async fn background_runtime(locks: &LockManager) -> Handle {
    #[derive(Default)]
    struct Finds(OnceLock<Handle>);

    impl Wake for Finds {
        fn wake(self: Arc<Self>) {
            self.0.get_or_init(Handle::current);
        }
    }

    let finds = Arc::new(Finds::default());
    let waker = Arc::clone(&finds).into();
    loop {
        let mut request = pin!(locks.inspect("any"));
        let _pending = request.as_mut().poll(&mut Context::from_waker(&waker));
        sleep(ms(50)).await;
        if let Some(runtime) = finds.0.get() {
            return runtime.clone();
        }
    }
}
