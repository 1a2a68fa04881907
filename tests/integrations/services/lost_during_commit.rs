//! A lease that is lost while a `TiedTransaction` commits.

use std::future::pending;
use std::pin::pin;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use accounts::{Error, book, pay};
use lock_runtime::postgres::TiedTransaction;
use lock_runtime::{Lease, LockManager, current, distributed_lock};
use lock_tests::{eventually, poll_until, within};
use sqlx::PgPool;
use tokio::task::coop::{consume_budget, has_budget_remaining};
use tokio::time::{sleep, timeout};

use crate::support::*;

const KEY: &str = "order";
/// Long enough for a call to stop its body, if it wrongly does not wait for the commit.
const MOMENT: Duration = Duration::from_millis(200);
const COMPENSATED: i64 = -1;

/// Records the lease of a body, and how far the body got.
#[derive(Default)]
struct Probe {
    lease: OnceLock<Lease>,
    /// The number of steps that the body has made after its commit.
    steps: AtomicU32,
}

impl Probe {
    /// The future is boxed, because nested ones of its size overflow the stack in a debug build.
    fn book(&self, pool: &PgPool) -> impl Future<Output = sqlx::Result<TiedTransaction>> {
        self.lease.get_or_init(|| current().unwrap());
        Box::pin(async move {
            let mut tx = TiedTransaction::begin(pool).await?;
            book(&mut tx, 1, 500).await?;
            Ok(tx)
        })
    }

    /// Makes one step in each poll.
    async fn keep_working<T>(&self) -> T {
        let step = |_: &mut std::task::Context<'_>| {
            self.steps.fetch_add(1, Ordering::SeqCst);
            std::task::Poll::Pending
        };
        std::future::poll_fn(step).await
    }

    fn steps(&self) -> u32 {
        self.steps.load(Ordering::SeqCst)
    }

    async fn lose(&self, bank: &Bank) {
        bank.locks.force_release(KEY).await.unwrap();
        eventually("the loss", SOON, async || {
            self.lease.get().unwrap().ensure_held().is_err()
        })
        .await;
    }

    /// Runs `call`, whose lease is lost while its commit is blocked.
    async fn lose_during_commit<T>(&self, bank: &Bank, call: impl Future<Output = T>) -> T {
        let blocker = bank.block_commits().await;
        let lose = async {
            bank.until_blocked().await;
            self.lose(bank).await;
            sleep(MOMENT).await;
            drop(blocker);
        };
        tokio::join!(call, lose).0
    }
}

async fn compensate() -> Result<i64, Error> {
    Ok(COMPENSATED)
}

#[distributed_lock(key = KEY, once = "1h", fingerprint = (), manager = bank.locks, compensate = compensate())]
async fn ship(bank: &Bank, probe: &Probe) -> Result<i64, Error> {
    probe.book(&bank.pool).await?.commit_without_result().await?;
    Ok(7)
}

#[distributed_lock(key = KEY, once = "1h", fingerprint = (), manager = bank.locks, compensate = compensate())]
async fn pay_and_keep_working(bank: &Bank, probe: &Probe) -> Result<i64, Error> {
    probe.book(&bank.pool).await?.commit_with(1).await?;
    probe.keep_working().await
}

#[tokio::test]
async fn body_that_ends_with_its_commit_returns_and_caches_its_value() {
    let (bank, probe) = (Bank::open().await, Probe::default());
    assert_eq!(probe.lose_during_commit(&bank, ship(&bank, &probe)).await.unwrap(), 7);
    assert_eq!(ship(&bank, &probe).await.unwrap(), 7);
    assert_eq!(bank.receipts(), "1");
}

#[tokio::test]
async fn body_that_continues_when_lost_caches_value_of_its_commit() {
    let (bank, probe) = (Bank::open().await, Probe::default());
    let body = async || probe.book(&bank.pool).await?.commit_without_result().await;
    let call = || {
        bank.locks
            .lock(KEY)
            .continue_when_lost()
            .fingerprint(())
            .run_once(HOUR, body())
    };
    probe.lose_during_commit(&bank, call()).await.unwrap().unwrap();
    call().await.unwrap().unwrap();
    assert_eq!(bank.receipts(), "1");
}

#[tokio::test]
async fn commit_in_reentrant_call_ends_both_bodies() {
    let (bank, probe) = (Bank::open().await, Probe::default());
    let inner = async { probe.book(&bank.pool).await?.commit().await };
    let outer = bank.locks.lock(KEY).run(bank.locks.lock(KEY).reentrant().run(inner));
    probe.lose_during_commit(&bank, outer).await.unwrap().unwrap().unwrap();
}

#[tokio::test]
async fn body_finishes_although_sibling_has_used_up_task_budget() {
    let (bank, probe) = (Bank::open().await, Probe::default());
    let blocker = bank.block_commits().await;
    let body = async { probe.book(&bank.pool).await?.commit().await };
    let mut call = pin!(bank.locks.lock(KEY).run(body));
    poll_until(&mut call, bank.until_blocked()).await;
    probe.lose(&bank).await;
    drop(blocker);
    eventually("the commit has ended", SOON, async || bank.pool.num_idle() == 1).await;
    while has_budget_remaining() {
        consume_budget().await;
    }
    call.await.unwrap().unwrap();
}

#[tokio::test]
async fn body_that_goes_on_after_its_commit_is_polled_once_and_stopped() {
    let (bank, probe) = (Bank::open().await, Probe::default());
    let body = async {
        probe.book(&bank.pool).await?.commit().await?;
        probe.keep_working::<sqlx::Result<()>>().await
    };
    let ended = probe.lose_during_commit(&bank, bank.locks.lock(KEY).run(body)).await;
    assert!(ended.unwrap_err().is_lost());
    assert_eq!((probe.steps(), &*bank.receipts()), (1, "1"));
}

#[tokio::test]
async fn stopped_body_returns_value_of_commit_with() {
    let (bank, probe) = (Bank::open().await, Probe::default());
    let call = || pay_and_keep_working(&bank, &probe);
    assert_eq!(probe.lose_during_commit(&bank, call()).await.unwrap(), 1);
    assert_eq!(call().await.unwrap(), 1);

    let (bank, probe) = (Bank::open().await, Probe::default());
    let body = async {
        probe.book(&bank.pool).await?.commit_with(2).await?;
        pending::<sqlx::Result<i64>>().await
    };
    let call = bank.locks.lock(KEY).fingerprint(()).run_once(HOUR, body);
    assert_eq!(probe.lose_during_commit(&bank, call).await.unwrap().unwrap(), 2);
}

#[tokio::test]
async fn body_is_not_polled_after_failed_commit() {
    let (bank, probe) = (Bank::open().await, Probe::default());
    bank.server.sql(
        "CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE $$refused$$; END';
         CREATE CONSTRAINT TRIGGER later AFTER INSERT ON bookings INITIALLY DEFERRED
         FOR EACH ROW EXECUTE FUNCTION refuse()",
    );
    let body = async {
        // An earlier success does not count.
        TiedTransaction::begin(&bank.pool).await?.commit().await?;
        drop(probe.book(&bank.pool).await?.commit().await);
        probe.keep_working::<sqlx::Result<()>>().await
    };
    let ended = probe.lose_during_commit(&bank, bank.locks.lock(KEY).run(body)).await;
    assert!(ended.unwrap_err().is_lost());
    assert_eq!((probe.steps(), &*bank.receipts()), (0, ""));
}

#[tokio::test]
async fn commit_long_before_loss_excuses_no_poll() {
    let (bank, probe) = (Bank::open().await, Arc::new(Probe::default()));
    let (blocker, pool, own) = (bank.block_commits().await, bank.pool.clone(), Arc::clone(&probe));
    let body = async move {
        let commit = own.book(&pool).await?.commit();
        timeout(Duration::ZERO, commit).await.unwrap_err();
        drop(blocker);
        own.keep_working::<sqlx::Result<()>>().await
    };
    // In the test's own task, each of the test's timers would poll the body.
    let call = tokio::spawn(bank.locks.lock(KEY).run(body));
    eventually("the connection is back", SOON, async || {
        probe.steps() > 0 && bank.pool.num_idle() == 1
    })
    .await;
    sleep(MOMENT).await;
    let steps = probe.steps();
    probe.lose(&bank).await;
    assert!(call.await.unwrap().unwrap_err().is_lost());
    assert_eq!((probe.steps(), &*bank.receipts()), (steps, "1"));
}

#[tokio::test]
async fn call_waits_five_seconds_for_hung_commit() {
    let (bank, probe) = (Bank::open().await, Probe::default());
    let blocker = bank.block_commits().await;
    let mut call = pin!(pay_and_keep_working(&bank, &probe));
    poll_until(&mut call, bank.until_blocked()).await;
    probe.lose(&bank).await;
    let lost = Instant::now();
    let ended = within(Duration::from_secs(9), "the call", call).await;
    assert_eq!(ended.unwrap(), COMPENSATED);
    assert!(lost.elapsed() >= Duration::from_secs(5));
    drop(blocker);
    bank.until("SELECT count(*) = 1 FROM bookings").await;
    assert_eq!(pay_and_keep_working(&bank, &probe).await.unwrap(), 1);
}

#[tokio::test]
async fn second_commit_after_loss_gets_no_further_poll() {
    let (bank, probe) = (Bank::open().await, Probe::default());
    let other_pool = pool_for(&bank.server.url()).await;
    let body = async {
        let (first, second) = (probe.book(&bank.pool).await?, probe.book(&other_pool).await?);
        first.commit().await?;
        second.commit().await?;
        probe.keep_working::<sqlx::Result<()>>().await
    };
    // The call still reports the loss only when the second commit has ended.
    let call = async { (bank.locks.lock(KEY).run(body).await, bank.receipts()) };
    let (ended, receipts) = probe.lose_during_commit(&bank, call).await;
    assert!(ended.unwrap_err().is_lost());
    assert_eq!((probe.steps(), &*receipts), (0, "1 2"));
}

#[tokio::test]
async fn shutdown_waits_for_commit_and_for_its_result() {
    let (bank, probe) = (Bank::open().await, Probe::default());
    let blocker = bank.block_commits().await;
    let stop = async {
        bank.until_blocked().await;
        let unblock = async {
            bank.until("SELECT bool_and(is_released) FROM distributed_lock.holder")
                .await;
            drop(blocker);
        };
        tokio::join!(bank.locks.shutdown(Duration::ZERO), unblock);
        bank.server
            .sql("SELECT count(*) FROM distributed_lock.expiring_value WHERE kind = 'result'")
    };
    let (shipped, results) = tokio::join!(ship(&bank, &probe), stop);
    assert_eq!((shipped.unwrap(), &*results), (7, "1"));
}

#[tokio::test]
async fn commit_finishes_while_its_call_is_not_polled() {
    let bank = Bank::open().await;
    let (_guard, blocker) = (bank.locks.set_default(), bank.block_commits().await);
    let mut call = pin!(pay(&bank.pool, 1, "a", 500));
    poll_until(&mut call, bank.until_blocked()).await;
    drop(blocker);
    bank.locks.shutdown(Duration::ZERO).await;
    assert_eq!(call.await.unwrap().number, 1);
}

#[distributed_lock(key = keys[0], once = "1h", fingerprint = (), manager = bank.locks)]
#[distributed_lock(key = keys[1], manager = bank.locks)]
async fn once_above(bank: &Bank, probe: &Probe, keys: [&str; 2]) -> Result<i64, Error> {
    probe.book(&bank.pool).await?.commit_with(1).await?;
    probe.keep_working().await
}

#[distributed_lock(key = keys[0], manager = bank.locks)]
#[distributed_lock(key = keys[1], once = "1h", fingerprint = (), manager = bank.locks)]
async fn once_below(bank: &Bank, probe: &Probe, keys: [&str; 2]) -> Result<i64, Error> {
    probe.book(&bank.pool).await?.commit_with(1).await?;
    probe.keep_working().await
}

#[tokio::test]
async fn commit_with_returns_its_value_whichever_lease_of_stack_is_lost() {
    for keys in [[KEY, "account"], ["account", KEY]] {
        for is_above in [true, false] {
            let (bank, probe) = (Bank::open().await, Probe::default());
            let call = async || {
                if is_above {
                    once_above(&bank, &probe, keys).await
                } else {
                    once_below(&bank, &probe, keys).await
                }
            };
            assert_eq!(probe.lose_during_commit(&bank, call()).await.unwrap(), 1);
            assert_eq!(call().await.unwrap(), 1);
            assert_eq!(bank.receipts(), "1");
        }
    }
}

#[tokio::test]
async fn commit_stands_if_lease_that_is_not_tied_is_lost() {
    #[distributed_lock(key = KEY, manager = managers[0], compensate = compensate())]
    #[distributed_lock(key = KEY, manager = managers[1])]
    async fn ship(bank: &Bank, probe: &Probe, managers: [&LockManager; 2]) -> Result<i64, Error> {
        probe.book(&bank.pool).await?.commit().await?;
        Ok(7)
    }
    let mut bank = Bank::open().await;
    // The probe releases the lock of `bank.locks`.
    let tied = std::mem::replace(&mut bank.locks, LockManager::in_memory());
    for managers in [[&tied, &bank.locks], [&bank.locks, &tied]] {
        let probe = Probe::default();
        assert_eq!(
            probe
                .lose_during_commit(&bank, ship(&bank, &probe, managers))
                .await
                .unwrap(),
            7
        );
    }
}
