//! With `on_unavailable = "run"`, a call goes on without its lock while the server is away.

use std::future::pending;
use std::pin::pin;
use std::time::Duration;

use futures_util::future::join_all;
use lock_runtime::store::{LockStore, Ownership, StoreError};
use lock_runtime::{Fence, Lease, LockError, LockManager, current, distributed_lock};
use lock_test_postgres::{PgBouncer, PostgresServer};
use lock_tests::common::{LONG, held, ms};
use lock_tests::traces::Traces;
use lock_tests::{
    Backend, Fixture, Proxy, SOON, TIMEOUT, Topology, at_rate, each_topology, eventually, on_each_server, poll_until,
    within,
};

use crate::support::CALL_TIMEOUT;

const RTT: Duration = ms(40);
const SECOND_ATTEMPT: Duration = ms(1_500);

/// Returns the lease under which the body has run.
#[distributed_lock(key = "prices", on_conflict = "retry", wait = "forever", on_unavailable = "run", manager = locks)]
async fn refresh(locks: &LockManager) -> Result<Option<Lease>, LockError> {
    Ok(current())
}

#[distributed_lock(key = "outer", on_unavailable = "run", manager = locks)]
async fn around<T>(locks: &LockManager, body: impl Future<Output = Result<T, LockError>>) -> Result<T, LockError> {
    body.await
}

fn begin_outage(fixture: &Fixture) {
    for proxy in fixture.proxies() {
        proxy.refuse(true);
        proxy.cut();
    }
}

async fn impatient(fixture: &Fixture) -> LockManager {
    fixture.builder().outage_timeout(ms(200)).connect().await.unwrap()
}

#[tokio::test]
async fn call_runs_unlocked_only_while_servers_are_away() {
    each_topology(RTT, async |fixture| {
        let locks = impatient(&fixture).await;
        let is_locked = async || refresh(&locks).await.unwrap().is_some();
        // On a busy machine, a reply that is late counts as an outage.
        eventually("a call has its lock", TIMEOUT, is_locked).await;
        begin_outage(&fixture);
        assert!(!within(CALL_TIMEOUT, "the call", is_locked()).await);
        fixture.proxies().iter().for_each(|proxy| proxy.refuse(false));
        eventually("a call has its lock again", TIMEOUT, is_locked).await;
    })
    .await;
}

#[on_each_server]
#[tokio::test]
async fn waiters_run_beside_holder_when_server_hangs(backend: Backend) {
    let traces = Traces::default();
    let _subscriber = tracing::subscriber::set_default(traces.clone());
    let fixture = Fixture::remote(backend.topology(), RTT).await;
    let holder = fixture
        .another_manager()
        .lock("prices")
        .ttl(LONG)
        .acquire()
        .await
        .unwrap();
    let locks = fixture.manager();
    let mut waiters = pin!(join_all((0..20).map(|_| refresh(locks))));
    let all_wait = async || locks.inspect("prices").await.unwrap().unwrap().waiters() == 20;
    poll_until(&mut waiters, eventually("all calls wait", TIMEOUT, all_wait)).await;

    fixture.proxies().iter().for_each(Proxy::freeze);
    for lease in within(CALL_TIMEOUT + SECOND_ATTEMPT + SOON, "the calls", waiters).await {
        assert!(lease.unwrap().is_none());
    }
    assert!(holder.lease().is_held());
    let warnings = traces.warnings("runs without its lock");
    assert_eq!(warnings.len(), 1);
    assert!(warnings[0].fields.get("function").ends_with("::refresh"));
}

#[distributed_lock(key = "order:<id>", on_unavailable = "run", manager = locks)]
async fn is_locked(locks: &LockManager, id: u32) -> Result<bool, LockError> {
    Ok(current().is_some())
}

/// The calls fill the connection's limit before the first of them has failed.
#[tokio::test]
async fn calls_beyond_limit_of_frozen_connection_run() {
    let fixture = Fixture::remote(Topology::Postgres, RTT).await;
    fixture.proxies().iter().for_each(Proxy::freeze);
    for call in at_rate(700, 1_500, |id| is_locked(fixture.manager(), id)).await {
        assert!(!call.output.unwrap());
    }
}

/// The server still accepts logins, and answers the requests that cancel statements.
#[tokio::test]
async fn calls_run_while_commits_wait_for_standby() {
    let mut server = PostgresServer::start();
    let builder = LockManager::builder().url(server.url()).outage_timeout(ms(200));
    let locks = builder.connect().await.unwrap();
    server.set("synchronous_standby_names", "*");
    for call in at_rate(20, 120, |id| is_locked(&locks, id)).await {
        assert!(!call.output.unwrap());
    }
    server.kill();
}

#[tokio::test]
async fn calls_run_while_pgbouncer_turns_clients_away() {
    let server = PostgresServer::start();
    let disable = |pooler: &PgBouncer| pooler.admin("DISABLE shop");
    let limit = |_: &PgBouncer| drop(server.sql("ALTER DATABASE shop CONNECTION LIMIT 0"));
    for turn_away in [&disable as &dyn Fn(&PgBouncer), &limit] {
        let pooler = PgBouncer::to(&server);
        let builder = LockManager::builder().url(pooler.url()).outage_timeout(ms(200));
        let locks = builder.connect().await.unwrap();
        turn_away(&pooler);
        pooler.admin("KILL shop");
        pooler.admin("RESUME shop");
        for id in 0..3 {
            assert!(!is_locked(&locks, id).await.unwrap());
        }
    }
}

#[tokio::test]
async fn long_outage_costs_only_second_attempt_although_server_reports_conflicts() {
    let refusals = ["maxmemory", "min-replicas-to-write"].map(|setting| ["CONFIG", "SET", setting, "1"]);
    let outage = async |refusal: [&str; 4]| {
        let fixture = Fixture::remote(Topology::Redis, RTT).await;
        let locks = fixture.manager();
        let _held = locks.lock("order:0").ttl(LONG).acquire().await.unwrap();
        fixture.server().unwrap().cli(&refusal);
        for _ in 0..2 {
            assert!(!is_locked(locks, 1).await.unwrap());
        }
        for gap in [Duration::ZERO, ms(2_000)] {
            tokio::time::sleep(gap).await;
            assert!(is_locked(locks, 0).await.unwrap_err().is_conflict());
            let call = within(SECOND_ATTEMPT + SOON, "the call", is_locked(locks, 1));
            assert!(!call.await.unwrap());
        }
    };
    join_all(refusals.map(outage)).await;
}

#[on_each_server]
#[tokio::test]
async fn only_body_that_starts_is_reported_as_unlocked(backend: Backend) {
    #[distributed_lock(key = "upper", on_unavailable = "run", manager = locks)]
    #[distributed_lock(key = "lower", on_unavailable = "run", manager = locks)]
    async fn both_optional(locks: &LockManager) -> Result<(), LockError> {
        Ok(())
    }
    #[distributed_lock(key = "upper", on_unavailable = "run", manager = locks)]
    #[distributed_lock(key = "lower", manager = locks)]
    async fn needs_lower(locks: &LockManager) -> Result<(), LockError> {
        Ok(())
    }
    let traces = Traces::default();
    let _subscriber = tracing::subscriber::set_default(traces.clone());
    let fixture = Fixture::remote(backend.topology(), RTT).await;
    fixture.proxies().iter().for_each(Proxy::freeze);
    let limit = CALL_TIMEOUT + SECOND_ATTEMPT + SOON;
    let calls = async { tokio::join!(both_optional(fixture.manager()), needs_lower(fixture.another_manager())) };
    let (ran, failed) = within(limit, "the calls", calls).await;
    ran.unwrap();
    assert_eq!(failed.unwrap_err().key().unwrap().as_str(), "lower");

    let warnings = traces.warnings("runs without its lock");
    assert_eq!(warnings.len(), 1, "a body that has not started is no run");
    assert!(warnings[0].fields.get("function").ends_with("::both_optional"));
}

#[on_each_server]
#[tokio::test]
async fn conflict_and_shutdown_stay_errors(backend: Backend) {
    let fixture = Fixture::of(backend).await;
    let locks = fixture.manager();
    let _held = fixture.another_manager().lock("outer").acquire().await.unwrap();
    assert!(around(locks, async { Ok(()) }).await.unwrap_err().is_conflict());
    locks.shutdown(Duration::ZERO).await;
    assert!(matches!(refresh(locks).await, Err(LockError::ShutDown { .. })));
}

#[on_each_server]
#[tokio::test]
async fn outage_of_nested_call_stays_error(backend: Backend) {
    let fixture = Fixture::remote(backend.topology(), RTT).await;
    let locks = impatient(&fixture).await;
    begin_outage(&fixture);
    let mut runs = 0;
    let body = async {
        runs += 1;
        locks.lock("inner").run(async {}).await
    };
    let error = around(&locks, body).await.unwrap_err();
    assert_eq!(error.key().unwrap().as_str(), "inner");
    assert_eq!(runs, 1);
}

#[on_each_server]
#[tokio::test]
async fn granted_lease_is_lost_as_usual(backend: Backend) {
    #[distributed_lock(key = "report", ttl = "2s", on_unavailable = "run", manager = fixture.manager())]
    async fn report(fixture: &Fixture) -> Result<(), LockError> {
        begin_outage(fixture);
        pending().await
    }
    let fixture = Fixture::remote(backend.topology(), RTT).await;
    assert!(
        within(TIMEOUT, "the loss", report(&fixture))
            .await
            .unwrap_err()
            .is_lost()
    );
}

#[on_each_server]
#[tokio::test]
async fn other_attributes_keep_their_locks(backend: Backend) {
    #[distributed_lock(key = "above", on_unavailable = "run", manager = away)]
    #[distributed_lock(key = "order", manager = healthy)]
    #[distributed_lock(key = "limit", permits = 2, on_unavailable = "run", manager = away)]
    async fn ship(away: &LockManager, healthy: &LockManager) -> Result<Lease, LockError> {
        assert!(held(healthy, "order").await);
        Ok(current().unwrap())
    }
    let fixture = Fixture::remote(backend.topology(), RTT).await;
    let away = impatient(&fixture).await;
    begin_outage(&fixture);
    let lease = ship(&away, &LockManager::in_memory()).await.unwrap();
    assert_eq!(lease.key().as_str(), "order");
    assert_eq!((lease.fence_of("above"), lease.fence_of("limit")), (None, None));
    let error = ship(&away, &away).await.unwrap_err();
    assert_eq!(error.key().unwrap().as_str(), "order");
}

#[tokio::test]
async fn store_is_away_unless_its_error_is_permanent() {
    struct Failing(fn(&'static str) -> StoreError);

    impl LockStore for Failing {
        async fn try_acquire(&self, _: &str, _: &str, _: Duration) -> Result<Option<Fence>, StoreError> {
            Err(self.0("no lock"))
        }

        async fn renew(&self, _: &str, _: &str, _: Duration) -> Result<Ownership, StoreError> {
            Err(self.0("no renewal"))
        }

        async fn release(&self, _: &str, _: &str) -> Result<Ownership, StoreError> {
            Err(self.0("no release"))
        }
    }

    let on = |store| {
        let builder = LockManager::builder().store(store).outage_timeout(ms(200));
        builder.connect_lazy().unwrap()
    };
    assert!(refresh(&on(Failing(StoreError::new))).await.unwrap().is_none());
    assert!(refresh(&on(Failing(StoreError::permanent))).await.is_err());
}

#[tokio::test]
async fn missing_permission_stays_error() {
    let fixture = Fixture::remote(Topology::Redis, RTT).await;
    let server = fixture.server().unwrap();
    server.cli(&["ACL", "SETUSER", "default", "resetkeys"]);
    assert!(refresh(fixture.manager()).await.unwrap_err().is_unavailable());

    let server = PostgresServer::start();
    let locks = LockManager::connect(server.url()).await.unwrap();
    server.sql("REVOKE INSERT ON distributed_lock.holder FROM shop");
    assert!(refresh(&locks).await.unwrap_err().is_unavailable());
}
