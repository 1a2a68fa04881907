//! `shield`: what keeps running after the caller is dropped, and for how long.

use std::future::pending;
use std::time::Duration;

use axum::Router;
use axum::routing::post;
use lock_runtime::{LockError, LockManager, ShieldLayer, distributed_lock, shield};
use lock_tests::common::{BELOW_DEFAULT_WAIT, Gate, free_soon, held, ms, soon};
use lock_tests::traces::Traces;
use lock_tests::{TIMEOUT, each_backend, eventually, poll_until, spawn, until_waited_for};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};

use crate::support::{Log, LogOnDrop};

const SECOND: Duration = Duration::from_secs(1);

/// The state that the annotated functions borrow.
#[derive(Clone)]
struct Shop {
    locks: LockManager,
    gate: Gate,
    log: Log,
}

impl Shop {
    fn on(locks: &LockManager) -> Self {
        Self {
            locks: locks.clone(),
            gate: Gate::default(),
            log: Log::default(),
        }
    }

    #[distributed_lock(key = "order", on_conflict = "retry", manager = self.locks)]
    async fn ship(&self) -> Result<(), LockError> {
        self.gate.pass().await;
        self.log.push("shipped");
        Ok(())
    }

    #[distributed_lock(key = "order", manager = self.locks)]
    async fn pack(&self, time: Duration) -> Result<(), LockError> {
        self.log.push("packing");
        sleep(time).await;
        self.log.push("packed");
        Ok(())
    }

    #[distributed_lock(key = "order", ttl = "1s", max_hold = "2s", compensate = self.unpack(), manager = self.locks)]
    async fn pack_forever(&self) -> Result<(), LockError> {
        pending().await
    }

    async fn unpack(&self) -> Result<(), LockError> {
        sleep(SECOND).await;
        self.locks.lock("shelf").run(sleep(SECOND)).await?;
        self.log.push("unpacked");
        Ok(())
    }
}

/// Cancels `shield(work)` after 100 ms, waits for `later`, and returns the log. The clock must be paused.
async fn hang_up<F>(shop: &Shop, later: Duration, work: impl FnOnce(Shop) -> F) -> Vec<String>
where
    F: Future + Send + 'static,
{
    let (work, dropped) = (work(shop.clone()), LogOnDrop(shop.log.clone()));
    let shielded = shield(async move {
        let _dropped = dropped;
        drop(work.await);
    });
    timeout(ms(100), shielded).await.unwrap_err();
    sleep(later).await;
    shop.log.lines()
}

#[tokio::test]
async fn shielded_body_keeps_lock_and_delays_shutdown() {
    each_backend(async |fixture| {
        let shop = Shop::on(fixture.manager());
        let own = shop.clone();
        poll_until(shield(async move { own.ship().await }), shop.gate.entered()).await;
        assert!(held(fixture.another_manager(), "order").await);
        let shutdown = async {
            fixture.manager().shutdown(TIMEOUT).await;
            shop.log.push("shut down");
        };
        tokio::join!(biased; shutdown, async { shop.gate.open() });
        assert_eq!(shop.log.lines(), ["shipped", "shut down"]);
        assert!(!held(fixture.another_manager(), "order").await);
    })
    .await;
}

#[tokio::test]
async fn shielded_waiter_is_cancelled_at_once() {
    each_backend(async |fixture| {
        let shop = Shop::on(fixture.manager());
        let _holder = fixture.another_manager().lock("order").acquire().await.unwrap();
        let (own, dropped) = (shop.clone(), LogOnDrop(shop.log.clone()));
        let waiting = shield(async move {
            let _dropped = dropped;
            own.ship().await
        });
        poll_until(waiting, until_waited_for(fixture.another_manager(), "order")).await;
        assert_eq!(shop.log.lines(), ["dropped"]);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn shield_starts_no_new_call_after_caller_is_dropped() {
    let shop = Shop::on(&LockManager::in_memory());
    let lines = hang_up(&shop, SECOND * 5, async |shop| while shop.pack(SECOND).await.is_ok() {});
    assert_eq!(lines.await, ["packing", "packed", "dropped"]);
}

#[tokio::test(start_paused = true)]
async fn shield_lets_compensation_finish_after_lost_lease() {
    let shop = Shop::on(&LockManager::in_memory());
    let lines = hang_up(&shop, SECOND * 5, async |shop| shop.pack_forever().await);
    assert_eq!(lines.await, ["unpacked", "dropped"]);
}

#[tokio::test(start_paused = true)]
async fn shield_lasts_until_moved_guard_is_dropped() {
    let shop = Shop::on(&LockManager::in_memory());
    let lines = hang_up(&shop, SECOND, async |shop| {
        let guard = shop.locks.lock("order").acquire().await.unwrap();
        spawn(async move {
            sleep(SECOND * 2).await;
            drop(guard);
        });
        pending::<()>().await;
    });
    assert!(lines.await.is_empty());
    sleep(SECOND).await;
    assert_eq!(shop.log.lines(), ["dropped"]);
}

#[tokio::test(start_paused = true)]
async fn nested_shields_both_wait_for_body() {
    let shop = Shop::on(&LockManager::in_memory());
    let lines = hang_up(&shop, SECOND * 2, async |shop| {
        shield(async move { shop.pack(SECOND).await }).await
    });
    assert_eq!(lines.await, ["packing", "packed", "dropped"]);
}

#[tokio::test(start_paused = true)]
async fn shield_does_not_protect_leader_or_reentrant_call() {
    let shop = Shop::on(&LockManager::in_memory());
    let leads = async |shop: Shop| shop.locks.election("order").lead(|_| pending::<()>()).await;
    assert_eq!(hang_up(&shop, Duration::ZERO, leads).await, ["dropped"]);

    let shop = Shop::on(&shop.locks);
    let joins = async |shop: Shop| shop.locks.lock("order").reentrant().run(pending::<()>()).await;
    let outside = shop.locks.lock("order").run(hang_up(&shop, Duration::ZERO, joins));
    assert_eq!(outside.await.unwrap(), ["dropped"]);
}

#[tokio::test(start_paused = true)]
async fn shield_drops_future_after_limit() {
    let locks = LockManager::in_memory();
    for limit in [None, Some(SECOND * 3)] {
        let own = locks.clone();
        let endless = shield(async move { own.lock("order").run(pending::<()>()).await });
        let endless = match limit {
            Some(limit) => endless.limit(limit),
            None => endless,
        };
        // The limit starts when the caller drops the future, not when the body starts.
        timeout(SECOND * 60, endless).await.unwrap_err();
        sleep(limit.unwrap_or(SECOND * 30) - ms(10)).await;
        assert!(held(&locks, "order").await);
        // The lock outlives the body by 2 s.
        sleep(SECOND * 2).await;
        assert!(held(&locks, "order").await);
        sleep(ms(20)).await;
        assert!(!held(&locks, "order").await);
    }
}

#[tokio::test]
async fn shielded_panic_reaches_caller_and_frees_lock() {
    let locks = LockManager::in_memory();
    let own = locks.clone();
    let body = async {
        tokio::task::yield_now().await;
        panic!("this code panics on purpose");
    };
    let task = spawn(shield(async move { own.lock("order").run(body).await }));
    assert!(task.await.unwrap_err().is_panic());
    free_soon(&locks, "order").await;
}

#[test]
fn shield_without_runtime_drops_future() {
    let shop = Shop::on(&LockManager::in_memory());
    let (own, dropped) = (shop.clone(), LogOnDrop(shop.log.clone()));
    let shielded = shield(async move {
        let _dropped = dropped;
        own.ship().await
    });
    assert!(futures_util::FutureExt::now_or_never(shielded).is_none());
    assert_eq!(shop.log.lines(), ["dropped"]);
}

#[tokio::test(start_paused = true)]
async fn unshielded_cancellation_warns_once_per_minute_per_function() {
    let (traces, locks) = (Traces::of_process(), LockManager::in_memory());
    let warnings = |function: &str| {
        let events = traces.events(|event| event.is_warning() && event.fields.get("function") == function);
        events.iter().filter(|event| event.fields.say("`shield`")).count()
    };
    let cancel = async |function| {
        let call = locks.lock("order").name(function).run(pending::<()>());
        timeout(SECOND * 25, call).await.unwrap_err();
    };
    for expected in [1, 1, 1, 2] {
        cancel("hung up on").await;
        assert_eq!(warnings("hung up on"), expected);
    }
    cancel("hung up on, too").await;
    assert_eq!(warnings("hung up on, too"), 1);

    let leader = locks.election("order").name("no accident").lead(|_| pending::<()>());
    timeout(SECOND, leader).await.unwrap_err();
    let _guard = locks.lock("order").name("no accident").acquire().await.unwrap();
    cancel("no accident").await;
    assert_eq!(warnings("no accident"), 0);
}

#[tokio::test]
async fn shield_layer_keeps_handler_running_after_client_disconnects() {
    for (is_shielded, expected) in [(true, &["shipped", "dropped"][..]), (false, &["dropped"])] {
        let shop = Shop::on(&LockManager::in_memory());
        let own = shop.clone();
        let handler = move || async move {
            let _dropped = LogOnDrop(own.log.clone());
            own.ship().await.unwrap();
        };
        let mut app = Router::new().route("/", post(handler));
        if is_shielded {
            app = app.layer(ShieldLayer::new());
        }
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let server = spawn(axum::serve(listener, app).into_future());
        client
            .write_all(b"POST / HTTP/1.1\r\nhost: shop\r\n\r\n")
            .await
            .unwrap();
        shop.gate.entered().await;
        client.shutdown().await.unwrap();
        // The server closes the connection after it has dropped the handler.
        soon("the end of the connection", client.read_to_end(&mut Vec::new()))
            .await
            .unwrap();
        shop.gate.open();
        eventually("the handler ends", BELOW_DEFAULT_WAIT, async || {
            shop.log.lines().len() == expected.len()
        })
        .await;
        assert_eq!(shop.log.lines(), expected);
        server.abort();
    }
}

#[tokio::test(start_paused = true)]
async fn shared_future_completes_after_one_shielded_caller_cancels() {
    let shop = Shop::on(&LockManager::in_memory());
    let work = futures_util::FutureExt::shared(async move {
        shop.pack(SECOND * 2).await.unwrap();
        shop.pack(SECOND).await.unwrap();
    });
    tokio::time::timeout(SECOND, shield(work.clone())).await.unwrap_err();
    sleep(SECOND * 5).await;
    tokio::time::timeout(SECOND * 5, shield(work)).await.unwrap();
}
