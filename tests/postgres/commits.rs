//! Which calls wait for the commit of a `TiedTransaction` after a loss, and for how long.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::OnceLock;
use std::task::Poll;
use std::time::Duration;

use lock_runtime::postgres::TiedTransaction;
use lock_runtime::{Lease, LockError, LockManager, distributed_lock, spawn_blocking};
use lock_tests::common::{Count, current_lease, soon};
use lock_tests::{Fixture, TIMEOUT, eventually, poll_until, within};
use sqlx::PgPool;
use tokio::runtime::Handle;
use tokio_postgres::Client;

use crate::support::{session, sql};

type Error = Box<dyn std::error::Error + Send + Sync>;

/// A database in which a test can hold back each commit.
struct Shop {
    fixture: Fixture,
    pool: PgPool,
}

impl Shop {
    async fn open() -> Self {
        let fixture = Fixture::postgres().await;
        let tables = "CREATE TABLE sales (gate int DEFAULT 1);
            CREATE FUNCTION wait_for_test() RETURNS trigger LANGUAGE plpgsql
            AS 'BEGIN PERFORM pg_advisory_xact_lock_shared(NEW.gate); RETURN NULL; END';
            CREATE CONSTRAINT TRIGGER at_commit AFTER INSERT ON sales INITIALLY DEFERRED
            FOR EACH ROW EXECUTE FUNCTION wait_for_test()";
        session(fixture.url(), tables).await;
        let pool = PgPool::connect(fixture.url()).await.unwrap();
        Self { fixture, pool }
    }

    fn locks(&self) -> &LockManager {
        self.fixture.manager()
    }

    /// Makes each commit wait until the returned connection is dropped.
    async fn block_commits(&self) -> Client {
        session(self.fixture.url(), "SELECT pg_advisory_lock(1)").await
    }

    async fn until_blocked(&self) {
        self.until_commits_wait(1).await;
    }

    async fn until_commits_wait(&self, count: u32) {
        let query = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() \
            AND wait_event = 'advisory' AND query LIKE '%COMMIT AND CHAIN'";
        let all_wait = async || sql(&self.fixture, query) == count.to_string();
        eventually("the commits wait", TIMEOUT, all_wait).await;
    }

    /// Runs `call`, which loses `key` while its commit is blocked. `lease` has that key.
    async fn lose_during_commit<T>(&self, key: &str, lease: &OnceLock<Lease>, call: impl Future<Output = T>) -> T {
        let blocker = self.block_commits().await;
        let mut call = pin!(call);
        poll_until(&mut call, self.until_blocked()).await;
        lose(self.locks(), key, lease.get().unwrap()).await;
        assert!(futures_util::poll!(&mut call).is_pending(), "the call has not waited");
        drop(blocker);
        soon("the call", call).await
    }
}

/// The future is boxed, because nested ones of its size overflow the stack in a debug build.
fn begin_sale(pool: &PgPool) -> impl Future<Output = sqlx::Result<TiedTransaction>> {
    Box::pin(async move {
        let mut tx = TiedTransaction::begin(pool).await?;
        sqlx::query("INSERT INTO sales DEFAULT VALUES")
            .execute(&mut *tx)
            .await?;
        Ok(tx)
    })
}

async fn lose(locks: &LockManager, key: &str, lease: &Lease) {
    locks.force_release(key).await.unwrap();
    soon("the loss", lease.lost()).await;
}

#[distributed_lock(key = "order", reentrant, manager = locks)]
#[distributed_lock(key = "item:<id>", manager = locks)]
async fn with_item<T>(locks: &LockManager, id: u64, body: impl Future<Output = T>) -> Result<T, LockError> {
    Ok(body.await)
}

#[tokio::test]
async fn commit_of_sibling_gives_stopped_body_no_poll() {
    let shop = Shop::open().await;
    let lease = OnceLock::new();
    let polls_without_lock = Count::default();
    let until_lost = poll_fn(|_| {
        if lease.get_or_init(current_lease).is_held() {
            return Poll::Pending;
        }
        polls_without_lock.add();
        Poll::Ready(())
    });
    let order = async {
        let mut idle = pin!(with_item(shop.locks(), 1, until_lost));
        poll_until(
            &mut idle,
            eventually("the body", TIMEOUT, async || lease.get().is_some()),
        )
        .await;
        let sell = async { begin_sale(&shop.pool).await?.commit().await };
        with_item(shop.locks(), 2, sell).await.unwrap().unwrap();
        lose(shop.locks(), "item:1", lease.get().unwrap()).await;
        idle.await
    };
    let idle = shop.locks().lock("order").run(Box::pin(order)).await.unwrap();
    assert_eq!(polls_without_lock.get(), 0);
    assert!(idle.unwrap_err().is_lost());
}

#[tokio::test]
async fn call_waits_for_commit_of_transaction_that_its_caller_has_tied() {
    let shop = Shop::open().await;
    let lease = OnceLock::new();
    let order = async {
        let tx = begin_sale(&shop.pool).await?;
        let commit = async {
            lease.get_or_init(current_lease);
            tx.commit().await
        };
        Ok::<_, Error>(shop.locks().lock("item").run(commit).await??)
    };
    let call = shop.locks().lock("order").run(Box::pin(order));
    shop.lose_during_commit("item", &lease, call).await.unwrap().unwrap();
}

#[tokio::test]
async fn call_waits_for_its_commit_in_spawned_task() {
    let shop = Shop::open().await;
    let lease = OnceLock::new();
    let order = async {
        lease.get_or_init(current_lease);
        let tx = begin_sale(&shop.pool).await?;
        tokio::spawn(tx.commit()).await.unwrap()
    };
    let call = shop.locks().lock("order").run(order);
    shop.lose_during_commit("order", &lease, call).await.unwrap().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn call_waits_for_commit_in_its_blocking_closure() {
    let shop = Shop::open().await;
    let lease = OnceLock::new();
    let order = async {
        lease.get_or_init(current_lease);
        let pool = shop.pool.clone();
        let sell = async move { begin_sale(&pool).await?.commit().await };
        drop(spawn_blocking(|| Handle::current().block_on(sell)));
        std::future::pending::<()>().await;
    };
    let call = shop.locks().lock("order").run(order);
    assert!(
        shop.lose_during_commit("order", &lease, call)
            .await
            .unwrap_err()
            .is_lost()
    );
    assert_eq!(sql(&shop.fixture, "SELECT count(*) FROM sales"), "1");
}

#[tokio::test]
async fn second_loss_does_not_restart_wait_for_hung_commit() {
    let shop = Shop::open().await;
    let _blocker = shop.block_commits().await;
    let lease = OnceLock::new();
    let sell = async {
        lease.get_or_init(current_lease);
        begin_sale(&shop.pool).await?.commit().await
    };
    let mut call = pin!(with_item(shop.locks(), 1, sell));
    poll_until(&mut call, shop.until_blocked()).await;
    lose(shop.locks(), "item:1", lease.get().unwrap()).await;
    assert!(futures_util::poll!(&mut call).is_pending());
    shop.locks().force_release("order").await.unwrap();
    // A second wait would make it 10 s.
    let ended = within(Duration::from_secs(9), "the call", call).await;
    assert!(ended.unwrap_err().is_lost());
}

#[tokio::test]
async fn nested_call_sees_its_success_after_its_caller_has_waited_for_hung_commit() {
    let shop = Shop::open().await;
    let _hang = session(shop.fixture.url(), "SELECT pg_advisory_lock(2)").await;
    let blocker = shop.block_commits().await;
    let lease = OnceLock::new();
    let sell = Box::pin(async {
        lease.get_or_init(current_lease);
        let mut hung = TiedTransaction::begin(&shop.pool).await?;
        sqlx::query("INSERT INTO sales VALUES (2)").execute(&mut *hung).await?;
        tokio::spawn(hung.commit());
        begin_sale(&shop.pool).await?.commit().await
    });
    let nested = Box::pin(shop.locks().lock("order").reentrant().run(sell));
    let mut call = pin!(shop.locks().lock("order").run(nested));
    poll_until(&mut call, shop.until_commits_wait(2)).await;
    lose(shop.locks(), "order", lease.get().unwrap()).await;
    assert!(futures_util::poll!(&mut call).is_pending());
    drop(blocker);
    let ended = within(TIMEOUT + Duration::from_secs(5), "the call", call).await;
    assert_eq!(sql(&shop.fixture, "SELECT count(*) FROM sales"), "1");
    ended.unwrap().unwrap().unwrap();
}

#[tokio::test]
async fn waits_of_siblings_that_share_lost_lease_do_not_add_up() {
    let shop = Shop::open().await;
    let _blocker = shop.block_commits().await;
    let order = async {
        let sell = async || begin_sale(&shop.pool).await?.commit().await;
        let nested = || Box::pin(shop.locks().lock("order").reentrant().run(sell()));
        let mut first = nested();
        let mut second = nested();
        poll_until(&mut first, shop.until_commits_wait(1)).await;
        poll_until(&mut second, shop.until_commits_wait(2)).await;
        lose(shop.locks(), "order", &current_lease()).await;
        let in_turn = async { [first.await, second.await] };
        // A second wait would make it 10 s.
        within(Duration::from_secs(9), "the calls", in_turn).await
    };
    let call = shop.locks().lock("order").continue_when_lost().run(Box::pin(order));
    for ended in call.await.unwrap() {
        assert!(ended.unwrap_err().is_lost());
    }
}
