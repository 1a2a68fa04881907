//! A notification is only a hint: everything also happens without one, and a subscription that has
//! stopped answering is replaced.

use std::future::ready;
use std::time::Duration;

use futures_util::future::join_all;
use lock_runtime::LockManager;
use lock_runtime::jobs::JobOutcome;
use lock_tests::common::{Gate, LONG};
use lock_tests::{
    Backend, Fixture, Proxy, RedisServer, Server, TIMEOUT, Topology, eventually, on_each_server, poll_until, spawn,
    until_waited_for, within,
};
use tokio::time::sleep;

use crate::functions::ship;
use crate::support::{Action, Shop, key, ms};

/// Longer than the few poll intervals that a lost notification may cost.
const LIMIT: Duration = Duration::from_secs(90);

/// A replica that is 40 ms away and gets no notification, beside healthy ones.
struct Setup {
    deaf: LockManager,
    proxy: Proxy,
    healthy: Fixture,
    _server: Box<dyn Server>,
}

impl Setup {
    async fn on(backend: Backend) -> Self {
        let server = backend.start();
        let (proxy, healthy) = (Proxy::to(&*server), Fixture::on(&*server).await);
        proxy.swallow_notifications();
        proxy.set_rtt(ms(40));
        let deaf = LockManager::connect(proxy.url()).await.unwrap();
        Self {
            deaf,
            proxy,
            healthy,
            _server: server,
        }
    }

    /// Lets two replicas hold a lock in turn, for ever. Each releases it 2 s after a poll of the
    /// deaf replica, so that a sleeper's next poll does not find its turn by chance.
    async fn keep_busy(&self, key: &str) {
        let managers = [self.healthy.manager(), self.healthy.another_manager()];
        let mut guard = managers[0].lock(key).ttl(LONG).acquire().await.unwrap();
        let polls = || self.proxy.requests_with(key);
        for next in managers.into_iter().cycle().skip(1) {
            let before = polls();
            eventually("a poll of the deaf replica", LIMIT, async || polls() > before).await;
            let release = async {
                sleep(ms(2_000)).await;
                guard.release().await.unwrap();
            };
            guard = tokio::join!(next.lock(key).ttl(LONG).wait(LONG).acquire(), release)
                .0
                .unwrap();
        }
    }

    async fn until_held(&self, key: &str) {
        eventually("the lock is busy", TIMEOUT, async || {
            self.healthy.manager().inspect(key).await.unwrap().is_some()
        })
        .await;
    }
}

#[on_each_server]
#[tokio::test]
async fn job_gets_its_turn_on_key_that_is_always_busy(backend: Backend) {
    let (setup, key) = (Setup::on(backend).await, key(1));
    let (shop, queue) = (Shop::new(setup.healthy.manager()), setup.deaf.queue());
    let job = async {
        setup.until_held(&key).await;
        let job_id = setup
            .healthy
            .manager()
            .queue()
            .enqueue(ship(&shop, 1, "a".into(), Action::Succeed))
            .await;
        let _worker = shop.work(&setup.deaf);
        assert_eq!(
            within(LIMIT, "the job", queue.wait(job_id.unwrap())).await.unwrap(),
            JobOutcome::Done
        );
    };
    poll_until(setup.keep_busy(&key), job).await;
    assert!(setup.proxy.lost_replies() > 0);
}

#[on_each_server]
#[tokio::test]
async fn standby_gets_its_turn_on_key_that_is_always_busy(backend: Backend) {
    let setup = Setup::on(backend).await;
    let standby = async {
        setup.until_held("leader").await;
        within(
            LIMIT,
            "the leadership",
            setup.deaf.election("leader").lead(|_| async {}),
        )
        .await
        .unwrap();
    };
    poll_until(setup.keep_busy("leader"), standby).await;
    assert!(setup.proxy.lost_replies() > 0);
}

#[on_each_server]
#[tokio::test]
async fn interrupted_tick_is_taken_over(backend: Backend) {
    let (setup, gate, decades) = (Setup::on(backend).await, Gate::default(), ms(40 * 365 * 86_400_000));
    let first = setup.healthy.manager().schedule("report").ttl(LONG);
    let mut first = Box::pin(first.every(decades, |_| async {
        gate.pass().await;
        Err("no disk")
    }));
    poll_until(&mut first, gate.entered()).await;
    let (sender, mut runs) = tokio::sync::mpsc::unbounded_channel();
    spawn(
        setup
            .deaf
            .schedule("report")
            .every(decades, move |_| ready(sender.send(()))),
    );
    until_quiet(std::slice::from_ref(&setup.proxy)).await;
    gate.open();
    let is_lost = async || setup.proxy.lost_replies() > 0;
    poll_until(first, eventually("the announcement", TIMEOUT, is_lost)).await;
    within(TIMEOUT, "the next attempt", runs.recv()).await.unwrap();
}

async fn until_quiet(proxies: &[Proxy]) {
    let requests = || proxies.iter().map(|proxy| proxy.requests_with("")).sum::<usize>();
    eventually("two seconds without a request", TIMEOUT, async || {
        let before = requests();
        sleep(ms(2_000)).await;
        requests() == before
    })
    .await;
}

/// The standby never polls, so only a new subscription tells it of the release.
async fn assert_subscription_is_replaced(locks: &LockManager, other: &LockManager, proxies: &[Proxy]) {
    let leader = other.lock("leader").ttl(LONG).acquire().await.unwrap();
    let standby = locks.election("leader").backoff(LONG, LONG).campaign().unwrap();
    until_waited_for(other, "leader").await;
    let sent = |text| proxies.iter().map(|proxy| proxy.requests_with(text)).sum::<usize>();
    until_quiet(proxies).await;
    let (pings, subscriptions) = (sent("PING"), sent("SUBSCRIBE"));
    eventually("two pings", TIMEOUT, async || sent("PING") > pings + 1).await;
    assert_eq!(
        sent("SUBSCRIBE"),
        subscriptions,
        "a subscription that answers was replaced"
    );

    proxies.iter().for_each(|proxy| proxy.freeze_senders_of("SUBSCRIBE"));
    leader.release().await.unwrap();
    assert!(within(TIMEOUT, "the takeover", standby.changed()).await);
}

#[tokio::test]
async fn silent_subscription_is_replaced_on_sentinel_and_cluster() {
    let fixtures = join_all([Topology::Sentinel, Topology::Cluster].map(|it| Fixture::remote(it, ms(40)))).await;
    join_all(
        fixtures
            .iter()
            .map(|it| assert_subscription_is_replaced(it.manager(), it.another_manager(), it.proxies())),
    )
    .await;
}

#[tokio::test]
async fn silent_subscription_is_replaced_with_permissions_from_guide() {
    let server = RedisServer::start();
    let (proxy, other) = (Proxy::to(&server), LockManager::connect(server.url()).await.unwrap());
    server.cli(&[vec!["ACL", "SETUSER", "locker"], lock_tests::acl::acl_rules("| jobs")].concat());
    let locks = LockManager::connect(proxy.url().replace("//", "//locker:secret@"))
        .await
        .unwrap();
    assert_subscription_is_replaced(&locks, &other, &[proxy]).await;
    assert!(server.cli(&["ACL", "LOG"]).contains("ping"));
}
