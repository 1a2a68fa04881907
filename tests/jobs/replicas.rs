//! A fleet goes through a day: a common start, a rolling deploy, a burst, a busy key and a restart.

use std::future::pending;
use std::time::{Duration, Instant};

use futures_util::future::{join_all, try_join_all};
use lock_runtime::jobs::JobOutcome;
use lock_runtime::{LockError, LockGuard, LockManager};
use lock_test_postgres::{PgBouncer, PostgresServer};
use lock_tests::common::LONG;
use lock_tests::{Backend, Server, TIMEOUT, eventually, spawn, within};
use tokio::task::JoinHandle;
use tokio::time::sleep;

use crate::functions::ship_one_attempt;
use crate::support::{Action, Shop, assert_exclusive, ms};

const DAY: Duration = Duration::from_secs(86_400);

struct Replica {
    locks: LockManager,
    guard: LockGuard,
    tasks: Vec<JoinHandle<Result<(), LockError>>>,
}

impl Replica {
    async fn start(url: &str, shop: &Shop, number: u64) -> Self {
        let locks = LockManager::connect(url).await.unwrap();
        let guard = locks
            .lock(format!("own:{number}"))
            .wait(TIMEOUT)
            .acquire()
            .await
            .unwrap();
        let daily = |key: u8| {
            spawn(
                locks
                    .schedule(key.to_string())
                    .every(DAY, |_| async { Ok::<_, LockError>(()) }),
            )
        };
        let mut tasks: Vec<_> = (0..10).map(daily).collect();
        tasks.push(spawn(locks.election("leader").lead(|_| pending())));
        tasks.push(spawn(shop.worker(&locks).run_until(pending::<()>())));
        Self { locks, guard, tasks }
    }

    async fn run_job(&self, shop: &Shop, order: u64) -> Result<(), LockError> {
        let (queue, shop) = (self.locks.queue(), shop.with_manager(&self.locks));
        let call = ship_one_attempt(&shop, order, order.to_string(), Action::Succeed);
        assert_eq!(queue.wait(queue.enqueue(call).await?).await?, JobOutcome::Done);
        Ok(())
    }

    async fn stop(self) {
        assert!(!self.tasks.iter().any(JoinHandle::is_finished));
        self.guard.release().await.unwrap();
        self.locks.shutdown(TIMEOUT).await;
    }
}

async fn go_through_a_day(server: &mut dyn Server, url: &str) {
    let count = 5 * std::env::var("LOCK_TESTS_SCALE").map_or(1, |scale| scale.parse().unwrap());
    let (shop, mut began) = (&Shop::new(&LockManager::in_memory()), Instant::now());
    let mut report = |step| println!("{step}: {:?}", std::mem::replace(&mut began, Instant::now()).elapsed());
    let mut fleet = join_all((0..count).map(|number| Replica::start(url, shop, number))).await;
    report("common start");
    for number in 0..count {
        fleet.remove(0).stop().await;
        fleet.push(Replica::start(url, shop, number).await);
    }
    report("rolling deploy");
    let jobs = fleet.iter().zip(0..).map(async |(replica, order)| {
        sleep(ms(20 * order)).await;
        replica.run_job(shop, order).await
    });
    within(TIMEOUT, "the jobs", try_join_all(jobs)).await.unwrap();
    report("jobs");
    let call = |replica: &Replica| replica.locks.lock("busy").wait(LONG).run(async { sleep(ms(5)).await });
    try_join_all(fleet.iter().map(call)).await.unwrap();
    report("one key");
    server.restart();
    join_all(fleet.iter().zip(0..).map(async |(replica, order)| {
        let works = async || replica.run_job(shop, order).await.is_ok() && replica.guard.extend().await.is_ok();
        eventually("the replica works again", TIMEOUT, works).await;
    }))
    .await;
    report("restart");
    join_all(fleet.into_iter().map(Replica::stop)).await;
    assert_exclusive(shop);
}

#[tokio::test]
async fn fleet_loses_no_lease_on_redis() {
    let mut server = Backend::Redis.start_durable();
    let url = server.url();
    go_through_a_day(&mut *server, &url).await;
}

#[tokio::test]
async fn fleet_loses_no_lease_on_postgres_and_behind_pgbouncer() {
    for is_pooled in [false, true] {
        let mut server = PostgresServer::start();
        server.set("max_connections", "400");
        let pooler = is_pooled.then(|| PgBouncer::to(&server));
        let url = pooler.as_ref().map_or(server.url(), PgBouncer::url);
        go_through_a_day(&mut server, &url).await;
    }
}
