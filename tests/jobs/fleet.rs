//! A due job wakes one of many workers. No worker here polls, so a swallowed wake-up fails the test.

use std::future::pending;

use futures_util::future::join_all;
use lock_runtime::LockManager;
use lock_runtime::jobs::{JobId, Worker};
use lock_tests::common::LONG;
use lock_tests::{Backend, Fixture, Proxy, TIMEOUT, Topology, eventually, on_each_server, poll_until};
use tokio::time::sleep;

use crate::functions::ship;
use crate::support::{Action, Shop, WorkerTask, hold, ms, old_worker, until_done, until_postponed};

struct Fleet {
    shop: Shop,
    fixture: Fixture,
}

impl Fleet {
    async fn on(topology: Topology) -> Self {
        let fixture = Fixture::remote(topology, ms(0)).await;
        let shop = Shop::new(fixture.manager());
        Self { shop, fixture }
    }

    async fn replica(&self) -> LockManager {
        self.fixture.builder().connect().await.unwrap()
    }

    async fn worker(&self) -> Worker {
        self.shop.worker(&self.replica().await).concurrency(1)
    }

    async fn start(&self, worker: Worker) -> WorkerTask {
        let task = WorkerTask::start(worker.poll_interval(LONG));
        self.until_quiet().await;
        task
    }

    async fn add(&self, count: usize) -> Vec<WorkerTask> {
        // On a busy machine, many simultaneous logins would time out.
        let mut workers = Vec::new();
        for _ in 0..count {
            workers.push(self.start(self.worker().await).await);
        }
        workers
    }

    fn requests(&self) -> usize {
        self.fixture.proxies().iter().map(Proxy::commands).sum()
    }

    async fn until_quiet(&self) {
        eventually("no requests", TIMEOUT, async || {
            let before = self.requests();
            sleep(ms(300)).await;
            self.requests() == before
        })
        .await;
    }

    async fn enqueue(&self, order: u64, action: Action) -> JobId {
        let call = ship(&self.shop, order, order.to_string(), action);
        self.fixture.manager().queue().enqueue(call).await.unwrap()
    }

    async fn run_job(&self) {
        until_done(self.fixture.manager(), self.enqueue(0, Action::Succeed).await).await;
    }
}

#[on_each_server]
#[tokio::test]
async fn job_takes_fewer_requests_than_there_are_workers(backend: Backend) {
    let fleet = Fleet::on(backend.topology()).await;
    let _workers = fleet.add(14).await;
    // Each subscription pings on a timer, so a slow machine fits more pings into a job.
    let pings = || fleet.fixture.proxies()[0].requests_with("PING");
    let requests_for_jobs = || fleet.requests() - pings();
    // The first job also loads scripts, and a slow worker may still be starting.
    eventually("a cheap job", TIMEOUT, async || {
        let (requests, started) = (requests_for_jobs(), fleet.shop.started().len());
        fleet.enqueue(0, Action::Succeed).await;
        fleet.shop.until_started(started + 1).await;
        fleet.until_quiet().await;
        requests_for_jobs() - requests <= 11
    })
    .await;
}

#[on_each_server]
#[tokio::test]
async fn workers_that_have_stopped_are_not_woken(backend: Backend) {
    let fleet = Fleet::on(backend.topology()).await;
    let (mut workers, replica) = (fleet.add(2).await, fleet.replica().await);
    let _shut_down = fleet.start(fleet.shop.worker(&replica)).await;
    let _last = fleet.add(1).await;
    workers.remove(0).stop().await;
    workers.remove(0).abort().await;
    replica.shutdown(TIMEOUT).await;
    fleet.run_job().await;
}

#[on_each_server]
#[tokio::test]
async fn frozen_workers_pass_their_wake_up_on_when_dropped(backend: Backend) {
    let fleet = Fleet::on(backend.topology()).await;
    let mut frozen = Vec::new();
    for _ in 0..2 {
        let mut worker = Box::pin(fleet.worker().await.poll_interval(LONG).run_until(pending::<()>()));
        poll_until(&mut worker, fleet.until_quiet()).await;
        frozen.push(worker);
    }
    let _last = fleet.add(1).await;
    fleet.enqueue(1, Action::Succeed).await;
    drop(frozen.remove(0));
    fleet.until_quiet().await;
    drop(frozen);
    fleet.shop.until_started(1).await;
}

#[on_each_server]
#[tokio::test]
async fn killed_worker_swallows_at_most_one_wake_up(backend: Backend) {
    let server = backend.start();
    let (proxy, fixture) = (Proxy::to(&*server), Fixture::on(&*server).await);
    let shop = Shop::new(fixture.manager());
    let fleet = Fleet { shop, fixture };
    let killed = LockManager::connect(proxy.url()).await.unwrap();
    let _workers = (fleet.start(fleet.shop.worker(&killed)).await, fleet.add(1).await);
    proxy.refuse(true);
    proxy.cut();
    fleet.enqueue(1, Action::Succeed).await;
    fleet.run_job().await;
    fleet.shop.until_started(2).await;
}

#[on_each_server]
#[tokio::test]
async fn worker_that_has_filled_up_since_its_poll_wakes_the_next(backend: Backend) {
    let fleet = Fleet::on(backend.topology()).await;
    let (_first, guard) = (fleet.add(1).await, hold(fleet.fixture.manager(), 1).await);
    until_postponed(fleet.fixture.manager(), fleet.enqueue(1, Action::Hang).await).await;
    let _second = fleet.add(1).await;
    drop(guard);
    fleet.shop.until_running(1).await;
    fleet.run_job().await;
}

#[on_each_server]
#[tokio::test]
async fn job_passes_workers_that_lack_its_function(backend: Backend) {
    let fleet = Fleet::on(backend.topology()).await;
    let _old = join_all((0..2).map(async |_| fleet.start(old_worker(&fleet.shop, &fleet.replica().await)).await)).await;
    let _new = fleet.add(1).await;
    fleet.run_job().await;
}

#[tokio::test]
async fn burst_fills_every_worker_also_on_other_cluster_nodes() {
    for topology in [Topology::Redis, Topology::Cluster, Topology::Postgres] {
        let fleet = Fleet::on(topology).await;
        let _workers = fleet.add(6).await;
        join_all((0..20).map(|order| fleet.enqueue(order, Action::Gate))).await;
        fleet.shop.until_running(6).await;
        fleet.shop.open_gate(20);
        fleet.shop.until_started(20).await;
    }
}
