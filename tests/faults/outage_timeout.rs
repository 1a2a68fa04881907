//! `outage_timeout` limits how long a call waits for an unavailable backend, regardless of `wait`.

use std::time::Duration;

use futures_util::future::join_all;
use lock_runtime::{LockError, LockManager, distributed_lock};
use lock_tests::common::{LONG, ms};
use lock_tests::{Backend, Fixture, Proxy, TIMEOUT, Topology, eventually, on_each_server, within};

const RTT: Duration = ms(40);
/// Shorter than the 4 s for which a request is otherwise retried.
const QUICKLY: Duration = Duration::from_secs(3);

fn refuse(proxy: &Proxy) {
    proxy.refuse(true);
    proxy.cut();
}

async fn impatient(fixture: &Fixture, timeout: Duration) -> LockManager {
    fixture.builder().outage_timeout(timeout).connect().await.unwrap()
}

#[distributed_lock(key = "job", on_conflict = "queue", manager = locks)]
async fn queued(#[state] locks: &LockManager) -> Result<(), LockError> {
    Ok(())
}

#[tokio::test]
async fn all_waiters_give_up_soon_after_outage_begins() {
    let outages: [(fn(&Proxy), _); 2] = [(refuse, Duration::ZERO), (Proxy::freeze, ms(200))];
    for (topology, (outage, timeout)) in [Topology::Redis, Topology::Postgres]
        .into_iter()
        .flat_map(|topology| outages.map(|outage| (topology, outage)))
    {
        let fixture = Fixture::remote(topology, RTT).await;
        let _held = fixture.manager().lock("a").ttl(LONG).acquire().await.unwrap();
        let locks = impatient(&fixture, timeout).await;
        let waiters = (0..20).map(|_| tokio::spawn(locks.lock("a").wait(LONG).acquire()));
        let waiters = join_all(waiters.collect::<Vec<_>>());
        let all_wait = async || locks.inspect("a").await.unwrap().unwrap().waiters() == 20;
        eventually("all calls wait", TIMEOUT, all_wait).await;
        fixture.proxies().iter().for_each(outage);
        for ended in within(QUICKLY, "all calls end", waiters).await {
            assert!(ended.unwrap().unwrap_err().is_unavailable());
        }
        let tried = within(QUICKLY, "try_acquire", locks.lock("b").try_acquire()).await;
        assert!(tried.is_err());
        assert!(within(QUICKLY, "a job", queued(&locks)).await.is_err());
    }
}

#[on_each_server]
#[tokio::test]
async fn outage_timeout_ends_waiter_but_not_standby(backend: Backend) {
    let fixture = Fixture::remote(backend.topology(), RTT).await;
    let held = fixture.manager().lock("a").ttl(LONG).acquire().await.unwrap();
    let locks = impatient(&fixture, ms(200)).await;
    let until_waiting = async |count| {
        let waiters = async || locks.inspect("a").await.unwrap().unwrap().waiters() == count;
        eventually("the calls wait", TIMEOUT, waiters).await;
    };
    let standby = tokio::spawn(locks.election("a").lead(async |_| ()));
    until_waiting(1).await;
    let waiter = tokio::spawn(locks.lock("a").wait(LONG).acquire());
    until_waiting(2).await;
    fixture.proxies().iter().for_each(Proxy::freeze);
    let error = within(QUICKLY, "the call ends", waiter).await.unwrap().unwrap_err();
    assert!(error.is_unavailable(), "{error:?}");
    fixture.proxies().iter().for_each(Proxy::thaw);
    drop(held);
    within(TIMEOUT, "the standby leads", standby).await.unwrap().unwrap();
}

#[on_each_server]
#[tokio::test]
async fn result_is_stored_in_background_after_call_gives_up(backend: Backend) {
    let fixture = Fixture::remote(backend.topology(), RTT).await;
    let locks = impatient(&fixture, ms(200)).await;
    let body = async {
        fixture.proxies().iter().for_each(refuse);
        Ok::<_, ()>(1)
    };
    let first = within(
        QUICKLY,
        "the call ends",
        locks.lock("a").ttl(LONG).fingerprint(()).run_once(LONG, body),
    )
    .await;
    assert_eq!(first.unwrap(), Ok(1));
    fixture.proxies().iter().for_each(|proxy| proxy.refuse(false));
    let repeat = fixture
        .manager()
        .lock("a")
        .wait(TIMEOUT)
        .fingerprint(())
        .run_once(LONG, async { Ok::<_, ()>(2) });
    assert_eq!(repeat.await.unwrap(), Ok(1));
}

#[on_each_server]
#[tokio::test]
async fn extend_reports_outage_and_lease_stays_valid(backend: Backend) {
    let fixture = Fixture::remote(backend.topology(), RTT).await;
    let locks = impatient(&fixture, Duration::ZERO).await;
    let guard = locks.lock("a").ttl(LONG).never_renew().acquire().await.unwrap();
    fixture.proxies().iter().for_each(Proxy::freeze);
    let extended = within(Duration::from_secs(5), "the error", guard.extend()).await;
    assert!(extended.unwrap_err().is_unavailable());
    fixture.proxies().iter().for_each(Proxy::thaw);
    guard.extend().await.unwrap();
}
