//! Drops the reply to each request of a job or an admin operation in turn. The job must still be
//! enqueued once and run once, with the same outcome.

use std::time::Duration;

use lock_runtime::LockManager;
use lock_runtime::jobs::{Cancellation, JobId, JobOutcome, JobState};
use lock_tests::{Backend, Proxy, Server, Stopwatch, TIMEOUT, eventually, on_each_server, spawn};

use crate::functions::{ship_many_attempts, ship_short_delay};
use crate::support::{
    Action, Shop, UNAVAILABLE_WITHIN, WorkerTask, assert_exclusive, assert_unavailable, counts, fail, hold, id_of, ms,
    unknown_id, until_dead, until_ended, waiting,
};

/// How many lost replies are tested at the same time.
const CONCURRENT_RUNS: usize = 8;

/// Two managers on one namespace: one behind a proxy that can lose replies, and one direct.
struct Clients {
    proxy: Proxy,
    proxied: LockManager,
    direct: LockManager,
}

impl Clients {
    async fn to(server: &dyn Server, namespace: &str) -> Clients {
        let proxy = Proxy::to(server);
        let connect = async |url: String| {
            let builder = LockManager::builder().url(url).namespace(namespace);
            builder.connect().await.unwrap()
        };
        Clients {
            proxied: connect(proxy.url()).await,
            direct: connect(server.url()).await,
            proxy,
        }
    }

    /// Loads the scripts of all admin operations. Otherwise the lost reply could be a `NOSCRIPT`
    /// error, for a request that had no effect.
    async fn warm_up(&self) {
        let (queue, unknown) = (self.direct.queue(), unknown_id());
        assert!(queue.get(unknown).await.unwrap().is_none());
        assert_eq!(queue.cancel(unknown).await.unwrap(), Cancellation::NotFound);
        assert!(!queue.retry(unknown).await.unwrap());
        assert_eq!(queue.purge(Duration::from_secs(3600)).await.unwrap(), 0);
        queue.list(JobState::Dead, 0, 1).await.unwrap();
    }
}

/// Enqueues and runs one job, and drops the reply to request `number` (0 for none). Returns the
/// number of requests.
async fn run_job(server: &dyn Server, number: usize, action: Action, succeeds: bool) -> usize {
    let namespace = format!("job-{number}-{succeeds}:");
    let clients = Clients::to(server, &namespace).await;
    let shop = Shop::new(&clients.proxied);
    let guard = hold(&clients.direct, 7).await;
    if number > 0 {
        clients.proxy.lose_reply_to_the(number, &namespace);
    }
    let started = Stopwatch::start();
    let outcome = if succeeds {
        ship_many_attempts(&shop, 7, "job".into(), action).await
    } else {
        ship_short_delay(&shop, 7, "job".into(), action).await
    };
    assert!(
        started.elapsed() <= UNAVAILABLE_WITHIN,
        "{namespace}: the enqueue was slow"
    );
    let job_id = id_of(outcome.map_err(|error| format!("{namespace}: {error}")));
    assert_eq!(waiting(&clients.direct).await, 1, "{namespace}");
    // The job lease outlasts this test, so the worker cannot rely on its expiry to recover.
    let worker = shop.work(&clients.proxied);
    guard.release().await.unwrap();
    let end = until_ended(&clients.direct, job_id).await;
    if succeeds {
        assert_eq!(end, JobOutcome::Done, "{namespace}");
    } else {
        assert!(matches!(end, JobOutcome::Dead { .. }), "{namespace}: {end:?}");
    }
    // No worker was killed, so only a failing job runs again.
    assert_eq!(shop.runs("job"), if succeeds { 1 } else { 3 }, "{namespace}");
    worker.stop().await;
    assert_eq!(
        counts(&clients.direct).await,
        [0, 0, 0, u64::from(!succeeds)],
        "{namespace}"
    );
    assert_exclusive(&shop);
    clients.proxy.requests_with(&namespace)
}

async fn lose_each_reply(backend: Backend, action: Action, succeeds: bool) {
    let server = backend.start();
    // Count the requests of a second run, because the first run also loads the scripts.
    run_job(&*server, 0, action.clone(), succeeds).await;
    let requests = run_job(&*server, usize::MAX, action.clone(), succeeds).await;
    assert!((4..50).contains(&requests), "{requests} requests for one job");
    let numbers: Vec<usize> = (1..=requests).collect();
    for some in numbers.chunks(CONCURRENT_RUNS) {
        let runs = some
            .iter()
            .map(|number| run_job(&*server, *number, action.clone(), succeeds));
        futures_util::future::join_all(runs).await;
    }
}

#[on_each_server]
#[tokio::test]
async fn job_runs_once_whichever_reply_is_lost(backend: Backend) {
    lose_each_reply(backend, Action::Sleep { ms: 5 }, true).await;
}

#[on_each_server]
#[tokio::test]
async fn failing_job_becomes_one_dead_letter_whichever_reply_is_lost(backend: Backend) {
    lose_each_reply(backend, fail(), false).await;
}

#[on_each_server]
#[tokio::test]
async fn stopping_worker_returns_job_despite_lost_reply(backend: Backend) {
    let server = backend.start();
    let clients = Clients::to(&*server, "back:").await;
    let shop = Shop::new(&clients.proxied);
    let job_id = shop.enqueue_free(7, "job", Action::HangOnce).await;
    let worker = WorkerTask::start(shop.worker(&clients.proxied).grace(ms(10)));
    shop.until_running(1).await;
    clients.proxy.lose_reply_to(backend.job_requests());
    worker.stop().await;
    clients.proxy.assert_lost_replies(1).await;
    let worker = shop.work(&clients.direct);
    assert_eq!(until_ended(&clients.direct, job_id).await, JobOutcome::Done);
    worker.stop().await;
}

/// Creates three dead letters, and a shop that uses the proxied manager.
async fn with_dead_letters(server: &dyn Server) -> (Clients, Shop, Vec<JobId>) {
    let clients = Clients::to(server, "lock:").await;
    let shop = Shop::new(&clients.proxied);
    let worker = shop.work(&clients.direct);
    let mut job_ids = Vec::new();
    for order in 0..3 {
        let job_id = shop.enqueue_free(order, "bad", fail()).await;
        until_dead(&clients.direct, job_id).await;
        job_ids.push(job_id);
    }
    worker.stop().await;
    clients.warm_up().await;
    (clients, shop, job_ids)
}

#[on_each_server]
#[tokio::test]
async fn cancel_reports_success_despite_lost_reply(backend: Backend) {
    let server = backend.start();
    let clients = Clients::to(&*server, "lock:").await;
    let shop = Shop::new(&clients.proxied);
    let _held = hold(&clients.direct, 7).await;
    let job_id = shop.enqueue(7, "job", Action::Succeed).await;
    clients.warm_up().await;
    clients.proxy.lose_reply_to(backend.job_requests());
    let cancelled = clients.proxied.queue().cancel(job_id).await.unwrap();
    assert_eq!(cancelled, Cancellation::Cancelled);
    clients.proxy.assert_lost_replies(1).await;
    assert_eq!(counts(&clients.direct).await, [0; 4]);
}

#[on_each_server]
#[tokio::test]
async fn retry_reports_success_despite_lost_reply(backend: Backend) {
    let server = backend.start();
    let (clients, shop, job_ids) = with_dead_letters(&*server).await;
    clients.proxy.lose_reply_to(backend.job_requests());
    let sent = clients.proxied.queue().retry(job_ids[0]).await;
    clients.proxy.assert_lost_replies(1).await;
    assert!(sent.unwrap(), "`retry` requeued the job, but returned false");
    assert_eq!(counts(&clients.direct).await[3], 2);
    let worker = shop.work(&clients.direct);
    until_dead(&clients.direct, job_ids[0]).await;
    shop.until_started(4).await;
    worker.stop().await;
    assert_eq!(shop.started().len(), 4);
}

#[on_each_server]
#[tokio::test]
async fn resent_retry_does_not_requeue_job_that_died_again(backend: Backend) {
    let server = backend.start();
    let (clients, shop, job_ids) = with_dead_letters(&*server).await;
    let worker = shop.work(&clients.direct);
    clients.proxy.lose_reply_to(backend.job_requests());
    // The resent request must arrive only after the job has died again.
    clients.proxy.refuse(true);
    let (queue, job_id) = (clients.proxied.queue(), job_ids[0]);
    let sending = spawn(async move { queue.retry(job_id).await });
    let again = async || shop.started().len() == 4 && counts(&clients.direct).await == [0, 0, 0, 3];
    eventually("the job has run and died again", TIMEOUT, again).await;
    clients.proxy.refuse(false);
    assert!(
        sending.await.unwrap().unwrap(),
        "`retry` requeued the job, but returned false"
    );
    assert_eq!(counts(&clients.direct).await, [0, 0, 0, 3]);
    worker.stop().await;
    assert_eq!(shop.started().len(), 4);
}

#[on_each_server]
#[tokio::test]
async fn retry_all_and_purge_complete_despite_lost_reply(backend: Backend) {
    let server = backend.start();
    for number in 1..=3 {
        let (clients, shop, _) = with_dead_letters(&*server).await;
        clients.proxy.lose_reply_to_the(number, backend.job_requests());
        clients.proxied.queue().retry_all().await.unwrap();
        let [due, retrying, running, dead] = counts(&clients.direct).await;
        assert_eq!((due + retrying, running, dead), (3, 0, 0));
        let worker = shop.work(&clients.direct);
        shop.until_started(6).await;
        eventually("they are dead again", TIMEOUT, async || {
            counts(&clients.direct).await == [0, 0, 0, 3]
        })
        .await;
        worker.stop().await;
        clients.proxy.lose_reply_to_the(number, backend.job_requests());
        clients.proxied.queue().purge(ms(0)).await.unwrap();
        assert_eq!(counts(&clients.direct).await, [0; 4]);
    }
}

#[on_each_server]
#[tokio::test]
async fn read_operations_succeed_despite_lost_reply(backend: Backend) {
    let server = backend.start();
    let (clients, _, job_ids) = with_dead_letters(&*server).await;
    let queue = clients.proxied.queue();
    clients.proxy.lose_reply_to("lock:");
    assert_eq!(queue.counts().await.unwrap().dead, 3);
    clients.proxy.lose_reply_to("lock:");
    assert_eq!(queue.list(JobState::Dead, 0, 10).await.unwrap().len(), 3);
    clients.proxy.lose_reply_to("lock:");
    assert!(queue.get(job_ids[0]).await.unwrap().is_some());
    clients.proxy.lose_reply_to("lock:");
    assert!(matches!(queue.wait(job_ids[0]).await.unwrap(), JobOutcome::Dead { .. }));
    clients.proxy.assert_lost_replies(4).await;
}

#[on_each_server]
#[tokio::test]
async fn enqueue_without_reply_is_unavailable_within_5_s(backend: Backend) {
    let server = backend.start();
    let clients = Clients::to(&*server, "lock:").await;
    let shop = Shop::new(&clients.proxied);
    let _held = hold(&clients.direct, 7).await;
    // The acquire request gets its reply, but the enqueue request does not.
    clients.proxy.freeze_after_the(1, backend.job_requests());
    assert_unavailable(&shop, 7).await;
    clients.proxy.thaw();
    clients.proxy.cut();
    // The caller cannot know whether the job was enqueued, but it must not exist twice.
    let [due, retrying, running, dead] = counts(&clients.direct).await;
    assert!(due + retrying <= 1 && running + dead == 0);
}

#[on_each_server]
#[tokio::test]
async fn job_is_settled_after_disconnect_and_runs_once(backend: Backend) {
    let server = backend.start();
    let clients = Clients::to(&*server, "lock:").await;
    let shop = Shop::new(&clients.proxied);
    let job_id = shop.enqueue_free(7, "job", Action::Gate).await;
    let worker = shop.work(&clients.proxied);
    shop.until_running(1).await;
    clients.proxy.refuse(true);
    clients.proxy.cut();
    shop.open_gate(1);
    eventually("the body has ended", TIMEOUT, async || shop.finished().len() == 1).await;
    let refused = clients.proxy.refused();
    eventually("the worker has failed to reconnect", TIMEOUT, async || {
        clients.proxy.refused() > refused
    })
    .await;
    assert_eq!(counts(&clients.direct).await, [0, 0, 1, 0]);
    clients.proxy.refuse(false);
    assert_eq!(until_ended(&clients.direct, job_id).await, JobOutcome::Done);
    assert_eq!(shop.runs("job"), 1);
    worker.stop().await;
}
