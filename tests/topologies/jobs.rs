//! `on_conflict = "queue"` on several servers: jobs are enqueued, follow the master, and run in
//! order.

use std::sync::{Arc, Mutex};

use lock_runtime::jobs::{JobId, JobOutcome, Outcome};
use lock_runtime::{LockError, LockManager, distributed_lock};
use lock_tests::{ClusterGroup, SentinelGroup, TIMEOUT, eventually, spawn, within};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use crate::support::{LONG, manager};

/// The state that workers and callers share.
#[derive(Clone)]
struct Shop {
    locks: LockManager,
    ran: Arc<Mutex<Vec<u32>>>,
}

#[distributed_lock(key = "job:<job>", on_conflict = "queue", retry_delay = "500ms", manager = shop.locks)]
async fn ship(#[state] shop: &Shop, job: String, number: u32) -> Result<Outcome<()>, LockError> {
    shop.ran.lock().unwrap().push(number);
    Ok(Outcome::Done(()))
}

impl Shop {
    async fn at(url: &str) -> Self {
        Self {
            locks: manager(url, "shop").await,
            ran: Arc::default(),
        }
    }

    /// Enqueues `count` jobs by holding their lock meanwhile.
    async fn enqueue(&self, job: &str, count: u32) -> Vec<JobId> {
        let request = self.locks.lock(format!("job:{job}")).ttl(LONG);
        let guard = request.acquire().await.unwrap();
        let mut job_ids = Vec::new();
        for number in 1..=count {
            let outcome = ship(self, job.to_owned(), number).await.unwrap();
            job_ids.push(outcome.id().expect("the lock is taken"));
        }
        guard.release().await.unwrap();
        job_ids
    }

    fn worker(&self) -> (oneshot::Sender<()>, JoinHandle<Result<(), LockError>>) {
        let (stop, stopped) = oneshot::channel();
        let worker = self.locks.worker().state(self.clone());
        (stop, spawn(worker.run_until(stopped)))
    }

    async fn all_done(&self, job_ids: &[JobId]) {
        for job_id in job_ids {
            // Retry, because the request may come while there is no master.
            let end = async {
                loop {
                    if let Ok(end) = self.locks.queue().wait(*job_id).await {
                        return end;
                    }
                }
            };
            assert_eq!(within(TIMEOUT * 2, "a job's end", end).await, JobOutcome::Done);
        }
    }

    fn ran(&self) -> Vec<u32> {
        self.ran.lock().unwrap().clone()
    }
}

#[tokio::test]
async fn cluster_keeps_jobs_on_one_node_and_runs_all() {
    let cluster = ClusterGroup::start();
    let shop = Shop::at(&cluster.url()).await;
    let mut job_ids = Vec::new();
    // The locks are in different slots, but share one queue.
    for job in ["a", "b", "c", "d"] {
        job_ids.extend(shop.enqueue(job, 5).await);
    }
    let queues: Vec<_> = cluster
        .nodes()
        .iter()
        .map(|node| node.keys().iter().any(|key| key.contains("queue:")))
        .collect();
    assert_eq!(queues.iter().filter(|has| **has).count(), 1, "{queues:?}");
    let (stop, worker) = shop.worker();
    shop.all_done(&job_ids).await;
    drop(stop);
    worker.await.unwrap().unwrap();
    let mut ran = shop.ran();
    ran.sort_unstable();
    assert_eq!(ran, [1, 1, 1, 1, 2, 2, 2, 2, 3, 3, 3, 3, 4, 4, 4, 4, 5, 5, 5, 5]);
}

#[tokio::test]
async fn jobs_run_in_order_across_slot_migration() {
    let cluster = ClusterGroup::start();
    let shop = Shop::at(&cluster.url()).await;
    let job_ids = shop.enqueue("a", 5).await;
    let slot = cluster.slot_of("{queue:lock:}");
    let old = cluster.master_of(slot);
    let (stop, worker) = shop.worker();
    cluster.move_slot(slot, (old + 1) % 3);
    shop.all_done(&job_ids).await;
    drop(stop);
    worker.await.unwrap().unwrap();
    assert_eq!(shop.ran(), [1, 2, 3, 4, 5]);
}

#[tokio::test]
async fn replicated_jobs_survive_sentinel_failover() {
    let mut group = SentinelGroup::start();
    let shop = Shop::at(&group.url()).await;
    let job_ids = shop.enqueue("a", 5).await;
    eventually("the replica has the jobs", TIMEOUT, async || {
        let jobs = group.servers[1].cli(&["HLEN", "lock:distributed-lock:{queue:lock:}:jobs"]);
        jobs.trim() == "5"
    })
    .await;
    assert_eq!(group.fail_over(), 1);
    let (stop, worker) = shop.worker();
    shop.all_done(&job_ids).await;
    drop(stop);
    worker.await.unwrap().unwrap();
    assert_eq!(shop.ran(), [1, 2, 3, 4, 5]);
}

#[tokio::test]
async fn call_does_not_pass_due_job_during_slot_migration() {
    let cluster = ClusterGroup::start();
    let shop = Shop::at(&cluster.url()).await;
    let delay = std::time::Duration::from_millis(100);
    let scheduled = shop.locks.queue().enqueue(ship(&shop, "a".into(), 1)).delay(delay);
    let first = scheduled.await.unwrap();
    tokio::time::sleep(delay * 2).await;
    let slot = cluster.slot_of("{queue:lock:}");
    let migration = cluster.migrate(slot, (cluster.master_of(slot) + 1) % 3);
    migration.move_key("lock:distributed-lock:{queue:lock:}:payloads");
    assert_eq!(ship(&shop, "b".into(), 0).await.unwrap(), Outcome::Done(()));
    let finish = async {
        tokio::time::sleep(delay * 5).await;
        migration.finish();
    };
    let (second, ()) = tokio::join!(ship(&shop, "a".into(), 2), finish);
    let second = second.unwrap().id().expect("the call is a job");
    let (stop, worker) = shop.worker();
    shop.all_done(&[first, second]).await;
    drop(stop);
    worker.await.unwrap().unwrap();
    assert_eq!(shop.ran(), [0, 1, 2]);
}

#[tokio::test]
async fn jobs_whose_locks_are_on_hung_node_give_up_their_slots() {
    let mut cluster = ClusterGroup::start();
    let shop = Shop::at(&cluster.url()).await;
    let queue_node = cluster.node_of("{queue:lock:}");
    let hung = (queue_node + 1) % 3;
    let on = |node| {
        let jobs = (0..).map(|number: u32| number.to_string());
        jobs.filter(|job| cluster.node_of(&format!("lock:job:{job}")) == node)
            .take(4)
            .collect::<Vec<_>>()
    };
    for (job, number) in on(hung).into_iter().zip([0; 4]).chain([(on(queue_node).remove(0), 1)]) {
        shop.locks.queue().enqueue(ship(&shop, job, number)).await.unwrap();
    }
    cluster.pause(hung);
    let has_run = eventually("the last job", TIMEOUT, async || shop.ran() == [1]);
    let worker = shop.locks.worker().state(shop.clone()).concurrency(4);
    let worker = worker.run_until(std::future::pending::<()>());
    // The first tries fail only after more than four seconds.
    within(
        std::time::Duration::from_secs(3),
        "a slot",
        lock_tests::poll_until(worker, has_run),
    )
    .await;
}
