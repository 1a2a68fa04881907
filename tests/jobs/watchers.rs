//! On PostgreSQL, two workers poll for the fleet, and learn when a later job is due.
//!
//! Most workers here never poll by themselves, so a job that no watcher knows of fails the test.

use std::time::Duration;

use lock_runtime::LockManager;
use lock_runtime::jobs::{PreparedJob, Worker};
use lock_test_postgres::TestDatabase;
use lock_tests::common::LONG;
use lock_tests::{Proxy, TIMEOUT, eventually};
use tokio::time::sleep;

use crate::functions::{ship, ship_short_delay};
use crate::support::{Action, POLL, Shop, WorkerTask, ms, old_worker};

const SHORT: Duration = ms(200);

struct Fleet {
    /// In the order in which they have started.
    replicas: Vec<Replica>,
    shop: Shop,
    database: TestDatabase,
}

/// A worker with one slot, 40 ms from the server.
struct Replica {
    worker: WorkerTask,
    proxy: Proxy,
}

impl Fleet {
    async fn with_intervals(intervals: &[Duration]) -> Self {
        let database = TestDatabase::recycled();
        let (shop, replicas) = (
            Shop::new(&LockManager::connect(database.url()).await.unwrap()),
            Vec::new(),
        );
        let mut fleet = Self {
            replicas,
            shop,
            database,
        };
        for interval in intervals {
            fleet.add(*interval, Shop::worker, |_| {}).await;
        }
        fleet
    }

    async fn add(&mut self, interval: Duration, worker: fn(&Shop, &LockManager) -> Worker, fault: fn(&Proxy)) {
        let proxy = Proxy::to_port(self.database.port());
        fault(&proxy);
        let locks = LockManager::connect(self.database.url_at(proxy.port())).await.unwrap();
        let worker = WorkerTask::start(worker(&self.shop, &locks).concurrency(1).poll_interval(interval));
        let is_idle = async || self.idle_workers() > self.replicas.len();
        eventually("the worker is idle", TIMEOUT, is_idle).await;
        proxy.set_rtt(ms(40));
        self.replicas.push(Replica { worker, proxy });
    }

    fn idle_workers(&self) -> usize {
        let query = "SELECT count(*) FROM distributed_lock.expiring_value WHERE kind = 'idle lock:'";
        self.database.sql(query).parse().unwrap()
    }

    async fn enqueue(&self, order: u64, delay: Duration, action: Action) {
        let call = ship(&self.shop, order, order.to_string(), action);
        self.shop.as_ref().queue().enqueue(call).delay(delay).await.unwrap();
    }

    /// Nothing announces this job.
    fn enqueue_in_transaction(&self, order: u64) {
        let job = PreparedJob::new(ship(&self.shop, order, order.to_string(), Action::Succeed)).unwrap();
        self.database
            .sql(&PreparedJob::SQL.replace("$1", &format!("$job${}$job$", job.value())));
    }

    async fn until_started(&self, count: usize) {
        eventually("the jobs start", TIMEOUT, async || self.shop.started().len() >= count).await;
    }

    fn polls(&self) -> Vec<usize> {
        self.replicas
            .iter()
            .map(|replica| replica.proxy.requests_with(POLL))
            .collect()
    }

    /// Waits until exactly two workers poll often.
    async fn until_two_poll(&self) {
        eventually("two workers poll often", TIMEOUT * 2, async || {
            let before = self.polls();
            sleep(SHORT * 8).await;
            self.polls()
                .into_iter()
                .zip(before)
                .filter(|(after, before)| after - before > 2)
                .count()
                == 2
        })
        .await;
    }
}

#[tokio::test]
async fn delayed_job_and_retry_leave_most_workers_asleep() {
    let fleet = Fleet::with_intervals(&[LONG; 8]).await;
    sleep(SHORT).await;
    let (before, call) = (
        fleet.polls(),
        ship_short_delay(&fleet.shop, 1, "a".into(), Action::Recover),
    );
    fleet.shop.as_ref().queue().enqueue(call).delay(SHORT).await.unwrap();
    fleet.until_started(3).await;
    let after = fleet.polls();
    assert!(
        after.iter().zip(&before).any(|(after, before)| after == before),
        "{before:?} {after:?}"
    );
}

#[tokio::test]
async fn watchers_that_stop_together_are_replaced() {
    let mut fleet = Fleet::with_intervals(&[LONG; 5]).await;
    fleet.enqueue(1, ms(3_000), Action::Succeed).await;
    // Their first successors stop too.
    let stop = async |replica: Replica| {
        replica.worker.stop().await;
        drop(replica.proxy);
    };
    futures_util::future::join_all(fleet.replicas.drain(..4).map(stop)).await;
    fleet.until_started(1).await;
}

#[tokio::test]
async fn watchers_that_fill_up_are_replaced() {
    let fleet = Fleet::with_intervals(&[LONG; 6]).await;
    for (order, delay) in (0..).zip([3_000, 2_000, 1_000, 1_000, 1_000, 0]) {
        fleet.enqueue(order, ms(delay), Action::Hang).await;
    }
    fleet.until_started(6).await;
}

#[tokio::test]
async fn one_killed_or_frozen_watcher_delays_no_job() {
    let kill: fn(&Proxy) = |proxy| {
        proxy.refuse(true);
        proxy.cut();
    };
    for fault in [kill, Proxy::freeze] {
        let fleet = Fleet::with_intervals(&[LONG; 4]).await;
        fault(&fleet.replicas[0].proxy);
        for order in 1..=3 {
            fleet.enqueue(order, SHORT, Action::Hang).await;
            fleet.until_started(order as usize).await;
        }
    }
}

#[tokio::test]
async fn watchers_that_are_frozen_together_are_replaced() {
    let fleet = Fleet::with_intervals(&[SHORT; 5]).await;
    fleet.until_two_poll().await;
    fleet.replicas[..2].iter().for_each(|replica| replica.proxy.freeze());
    fleet.enqueue_in_transaction(1);
    fleet.until_started(1).await;
    fleet.until_two_poll().await;
    fleet.replicas[..2].iter().for_each(|replica| replica.proxy.thaw());
    fleet.until_two_poll().await;
}

#[tokio::test]
async fn watchers_without_notifications_find_jobs_by_polling() {
    let mut fleet = Fleet::with_intervals(&[LONG]).await;
    for _ in 0..2 {
        fleet.add(SHORT, Shop::worker, Proxy::swallow_notifications).await;
    }
    fleet.enqueue(1, SHORT / 2, Action::Succeed).await;
    fleet.until_started(1).await;
    fleet.enqueue_in_transaction(2);
    fleet.until_started(2).await;
}

#[tokio::test]
async fn job_passes_watchers_that_lack_its_function() {
    let mut fleet = Fleet::with_intervals(&[]).await;
    for worker in [old_worker, old_worker, Shop::worker] {
        fleet.add(LONG, worker, |_| {}).await;
    }
    fleet.enqueue(1, SHORT, Action::Succeed).await;
    fleet.until_started(1).await;
}

#[tokio::test]
async fn watchers_with_longer_interval_do_not_slow_down_others() {
    let mut fleet = Fleet::with_intervals(&[LONG, LONG, SHORT, SHORT, SHORT]).await;
    fleet.until_two_poll().await;
    let replica = fleet.replicas.remove(2);
    replica.worker.stop().await;
    fleet.until_two_poll().await;
    fleet.enqueue_in_transaction(1);
    fleet.until_started(1).await;
}

#[tokio::test]
async fn watcher_that_stops_is_not_replaced_by_frozen_one_alone() {
    let mut fleet = Fleet::with_intervals(&[LONG, LONG, LONG * 2]).await;
    fleet.replicas[0].proxy.freeze();
    fleet.enqueue(1, ms(4_000), Action::Succeed).await;
    // The frozen worker's watch ends meanwhile, but it still counts as idle.
    sleep(ms(1_200)).await;
    let replica = fleet.replicas.remove(1);
    replica.worker.stop().await;
    fleet.until_started(1).await;
}

#[tokio::test]
async fn burst_of_later_jobs_wakes_two_workers() {
    let fleet = Fleet::with_intervals(&[LONG; 5]).await;
    let messages = fleet.database.sql(
        "SET search_path = distributed_lock; SELECT announce_later('lock:', now()) FROM generate_series(1, 10);
        SHOW distributed_lock.messages",
    );
    assert_eq!(messages.matches("job").count(), 2, "{messages}");
}
