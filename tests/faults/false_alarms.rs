//! What is no outage, and so lets no call with `on_unavailable = "run"` go on without its lock.

use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Wake};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use lock_runtime::{LockError, LockManager, LockManagerBuilder, current, distributed_lock};
use lock_test_postgres::{PgBouncer, PostgresServer};
use lock_tests::common::{LONG, ms};
use lock_tests::{
    Authority, Backend, ClusterGroup, Fixture, Proxy, RedisServer, TIMEOUT, Topology, at_rate, eventually,
    on_each_server,
};

/// Returns true if the body has run under its lock.
#[distributed_lock(keys = keys, on_unavailable = "run", manager = locks)]
async fn optional(locks: &LockManager, keys: &[&str]) -> Result<bool, LockError> {
    Ok(current().is_some())
}

fn impatient(url: &str) -> LockManagerBuilder {
    LockManager::builder().url(url).outage_timeout(Duration::ZERO)
}

/// The first call may end before a slow login has been refused, which cannot be told from silence.
async fn assert_calls_fail(builder: LockManagerBuilder, text: &str) {
    let locks = builder.connect_lazy().unwrap();
    let error = locks.lock("first").try_acquire().await.unwrap_err();
    assert!(error.to_string().contains(text), "{error}");
    for _ in 0..2 {
        let error = optional(&locks, &["a"]).await.expect_err(text);
        assert!(error.to_string().contains(text), "{error}");
    }
}

fn at(url: impl Into<String>) -> LockManagerBuilder {
    LockManager::builder().url(url)
}

#[tokio::test]
async fn wrong_redis_url_stays_error() {
    let server = RedisServer::start();
    let port = server.port();
    let cases = [
        (format!("redis://127.0.0.1:{port}/99"), "database"),
        (format!("redis+sentinel://127.0.0.1:{port}/main"), "not a sentinel"),
        (format!("redis+cluster://127.0.0.1:{port}"), "no Redis Cluster node"),
        (format!("redis://nobody:wrong@127.0.0.1:{port}"), "password"),
    ];
    join_all(cases.map(|(url, text)| assert_calls_fail(at(url), text))).await;
}

#[tokio::test]
async fn untrusted_certificate_stays_error() {
    let folder = tempfile::tempdir().unwrap();
    let identity = Authority::new().identity(&["localhost"]);
    let [certificate, key] = ["server.crt", "server.key"].map(|name| folder.path().join(name));
    std::fs::write(&certificate, &identity.certificate).unwrap();
    std::fs::write(&key, &identity.key).unwrap();
    let server = RedisServer::start_with(|config| {
        config.tls(&certificate, &key);
    });
    let tls = lock_runtime::Tls::new().ca(Authority::new().pem());
    let builder = at(format!("rediss://localhost:{}", server.port())).tls(tls);
    assert_calls_fail(builder, "not trusted").await;
}

#[tokio::test]
async fn wrong_postgres_url_stays_error() {
    let server = PostgresServer::start();
    server.sql("CREATE DATABASE latin OWNER shop ENCODING LATIN1 TEMPLATE template0");
    let pooler = PgBouncer::to(&server);
    let database = |name| format!("postgres://shop@127.0.0.1:{}/{name}", server.port());
    let login = async || Ok(("shop", ""));
    let cases = [
        (at(database("latin")), "encoding"),
        (at(server.url() + "?sslmode=require"), "TLS is required"),
        (at(database("missing")).credentials(login), "does not exist"),
        (at(pooler.url() + "?options=-c%20jit%3Doff"), "startup parameter"),
    ];
    join_all(cases.map(|(builder, text)| assert_calls_fail(builder, text))).await;
}

#[tokio::test]
async fn missing_grant_or_table_stays_error_with_credentials() {
    let server = PostgresServer::start();
    let builder = impatient(&server.url()).credentials(async || Ok(("shop", "")));
    let locks = builder.connect().await.unwrap();
    for (mistake, text) in [
        (
            "REVOKE INSERT ON distributed_lock.holder FROM shop",
            "permission denied",
        ),
        ("DROP TABLE distributed_lock.holder CASCADE", "does not exist"),
    ] {
        server.sql(mistake);
        // On a busy machine, a request can also time out.
        let is_reported = async || {
            optional(&locks, &["a"])
                .await
                .expect_err(text)
                .to_string()
                .contains(text)
        };
        eventually(text, TIMEOUT, is_reported).await;
    }
}

#[tokio::test]
async fn calls_behind_refused_login_get_its_error() {
    let server = RedisServer::start();
    let proxy = Proxy::with_rtt(server.port(), ms(40));
    let locks = LockManager::connect_lazy(format!("redis://nobody:wrong@127.0.0.1:{}", proxy.port())).unwrap();
    for call in at_rate(100, 300, |_| optional(&locks, &["a"])).await {
        let error = call.output.unwrap_err();
        assert!(error.to_string().contains("password"), "{error}");
    }
}

#[on_each_server]
#[tokio::test]
async fn timeout_behind_refused_login_stays_error(backend: Backend) {
    let server = backend.start();
    let proxy = Proxy::to(&*server);
    let url = match backend {
        Backend::Redis => format!("redis://nobody:wrong@127.0.0.1:{}", proxy.port()),
        Backend::Postgres => format!("postgres://nobody@127.0.0.1:{}/shop", proxy.port()),
    };
    let locks = impatient(&url).connect_lazy().unwrap();
    let is_refused = async || locks.inspect("a").await.unwrap_err().to_string().contains("nobody");
    eventually("a login is refused", TIMEOUT, is_refused).await;
    // The next login takes longer than both attempts of a call.
    proxy.delay(ms(2_600));
    let error = optional(&locks, &["a"]).await.unwrap_err();
    assert!(error.to_string().contains("nobody"), "{error}");
}

#[on_each_server]
#[tokio::test]
async fn dead_connection_is_no_outage(backend: Backend) {
    let server = backend.start();
    let holder = LockManager::connect(server.url()).await.unwrap();
    let _held = holder.lock("held").ttl(LONG).acquire().await.unwrap();
    let proxy = Proxy::to(&*server);
    let locks = at(proxy.url()).outage_timeout(ms(1)).connect().await.unwrap();
    proxy.set_rtt(ms(40));
    for fault in [Proxy::cut, |proxy: &Proxy| proxy.freeze_senders_of("held")] {
        assert!(optional(&locks, &["held"]).await.unwrap_err().is_conflict());
        fault(&proxy);
        assert!(optional(&locks, &["held"]).await.unwrap_err().is_conflict());
    }
}

/// The grant is read after its deadline, and before the server's word that it has no replica.
#[tokio::test]
async fn pause_fails_no_call_for_replica_that_does_not_exist() {
    #[derive(Default)]
    struct PausesBackgroundThread(AtomicBool);

    impl Wake for PausesBackgroundThread {
        fn wake(self: Arc<Self>) {
            if !self.0.swap(true, Ordering::Relaxed) {
                tokio::spawn(async { std::thread::sleep(ms(1_500)) });
            }
        }
    }

    let server = RedisServer::start();
    let proxy = Proxy::to(&server);
    let locks = impatient(&proxy.url()).connect().await.unwrap();
    assert!(optional(&locks, &["warm-up"]).await.unwrap());
    // After a second, a request asks for replicas again.
    tokio::time::sleep(ms(1_100)).await;
    proxy.delay(ms(200));
    let waker = Arc::new(PausesBackgroundThread::default()).into();
    let mut pauses = pin!(locks.inspect("any"));
    assert!(pauses.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
    tokio::time::sleep(ms(400)).await;
    assert!(optional(&locks, &["a"]).await.unwrap());
}

#[on_each_server]
#[tokio::test]
async fn brief_cut_or_one_step_of_login_that_hangs_is_no_outage(backend: Backend) {
    let server = backend.start();
    let holder = LockManager::connect(server.url()).await.unwrap();
    let _held = holder.lock("held").ttl(LONG).acquire().await.unwrap();
    let proxy = Proxy::to(&*server);
    // On a busy machine, each of these faults can last long enough for an outage.
    let has_conflict = async |builder: LockManagerBuilder| {
        let locks = builder.connect_lazy().unwrap();
        optional(&locks, &["held"])
            .await
            .is_err_and(|error| error.is_conflict())
    };

    eventually("a conflict after a cut", TIMEOUT, async || {
        proxy.refuse(true);
        let ends = async {
            tokio::time::sleep(ms(300)).await;
            proxy.refuse(false);
        };
        tokio::join!(has_conflict(impatient(&proxy.url())), ends).0
    })
    .await;

    eventually("a conflict after a login that hangs", TIMEOUT, async || {
        proxy.freeze();
        let connections = proxy.connections();
        let only_first_hangs = async {
            eventually("a login", TIMEOUT, async || proxy.connections() > connections).await;
            proxy.hold_back();
            proxy.thaw();
        };
        tokio::join!(has_conflict(impatient(&proxy.url())), only_first_hangs).0
    })
    .await;

    let user = if backend == Backend::Redis { "default" } else { "shop" };
    eventually("a conflict after a callback that hangs", TIMEOUT, async || {
        let has_hung = AtomicBool::new(false);
        let hangs_once = move || {
            let hangs = !has_hung.swap(true, Ordering::Relaxed);
            async move {
                if hangs {
                    pending::<()>().await;
                }
                Ok((user, "any"))
            }
        };
        has_conflict(impatient(&server.url()).credentials(hangs_once)).await
    })
    .await;
}

#[tokio::test]
async fn distant_cluster_that_is_down_fails_no_call() {
    let cluster = ClusterGroup::behind_proxies();
    let locks = LockManager::connect(cluster.url()).await.unwrap();
    for node in cluster.nodes() {
        node.cli(&["CLUSTER", "DELSLOTS", "0"]);
    }
    let is_down = |node: &RedisServer| node.cli(&["CLUSTER", "INFO"]).contains("cluster_state:fail");
    eventually("CLUSTERDOWN", TIMEOUT, async || cluster.nodes().iter().all(is_down)).await;
    cluster.proxies().iter().for_each(|proxy| proxy.set_rtt(ms(200)));
    for call in at_rate(20, 60, async |number| optional(&locks, &[&number.to_string()]).await).await {
        assert!(!call.output.unwrap());
    }
}

#[tokio::test]
async fn dead_cluster_node_unlocks_no_key_of_another_node() {
    let cluster = ClusterGroup::behind_proxies();
    let [dead, held] = [0, 1].map(|node| cluster.key_on(node, "lock:").replace("lock:", ""));
    let holder = LockManager::connect(cluster.url()).await.unwrap();
    let _held = holder.lock(held.as_str()).ttl(LONG).acquire().await.unwrap();
    let locks = LockManager::connect(cluster.url()).await.unwrap();
    cluster.proxies().iter().for_each(|proxy| proxy.set_rtt(ms(40)));
    cluster.proxy(0).refuse(true);
    cluster.proxy(0).cut();

    let waited = locks.lock(dead.as_str()).wait(Duration::from_secs(6)).acquire().await;
    assert!(waited.unwrap_err().is_unavailable());
    assert!(optional(&locks, &[&held]).await.unwrap_err().is_conflict());

    // The replies of a healthy node say nothing about the dead one. It hangs now, because two quick
    // failures could come between two of those replies.
    cluster.proxy(0).freeze();
    cluster.proxy(0).refuse(false);
    let conflicts = async {
        loop {
            assert!(optional(&locks, &[&held]).await.unwrap_err().is_conflict());
        }
    };
    let keys = [dead.as_str(), held.as_str()];
    let calls = async { tokio::join!(optional(&locks, &keys[..1]), optional(&locks, &keys)) };
    let (on_dead, on_both) = tokio::select! {
        ended = calls => ended,
        () = conflicts => unreachable!(),
    };
    assert!(!on_dead.unwrap());
    assert!(on_both.is_err());
}

/// Behind a pooler, one batch of requests takes a whole round trip.
#[tokio::test]
async fn own_backlog_is_no_outage() {
    let server = PostgresServer::start();
    let pooler = PgBouncer::to(&server);
    let proxy = Proxy::to_port(pooler.port());
    let builder = at(server.url_at(proxy.port())).outage_timeout(ms(1));
    let locks = builder.connect().await.unwrap();
    proxy.set_rtt(ms(250));
    let call = async |number: u32| optional(&locks, &[&number.to_string()]).await;
    // A batch has at most 512 requests, and each call needs two.
    let calls = at_rate(2_000, 6_000, call).await;
    assert!(calls.iter().any(|call| call.output.is_err()), "there was no backlog");
    assert!(!calls.iter().any(|call| matches!(call.output, Ok(false))));
}

#[tokio::test]
async fn pooler_that_cannot_log_in_stays_error() {
    let server = PostgresServer::start();
    let pooler = PgBouncer::to(&server);
    // It has no user with which it could look this one up.
    pooler.admin("SET auth_type = 'any'");
    assert_calls_fail(impatient(&pooler.url()), "bouncer config error").await;
}

#[tokio::test]
async fn mistake_stays_error_while_pgbouncer_delays_its_next_login() {
    let server = PostgresServer::start();
    let pooler = PgBouncer::to(&server);
    pooler.admin("SET server_login_retry = 15");
    let url = format!("postgres://shop@127.0.0.1:{}/missing", pooler.port());
    let locks = LockManager::connect_lazy(url).unwrap();
    let is_refused = async || locks.inspect("a").await.unwrap_err().to_string().contains("missing");
    eventually("a login is refused", TIMEOUT, is_refused).await;
    // These calls outlast the timeout of a login.
    let began = Instant::now();
    while began.elapsed() < Duration::from_secs(10) {
        let error = optional(&locks, &["a"]).await.unwrap_err();
        assert!(error.to_string().contains("missing"), "{error}");
    }
}

#[tokio::test]
async fn refused_login_stays_error_beside_host_that_hangs() {
    let server = PostgresServer::start();
    let hangs = Proxy::to_port(server.port());
    hangs.freeze();
    let url = format!(
        "postgres://nobody@127.0.0.1:{},127.0.0.1:{}/shop",
        server.port(),
        hangs.port()
    );
    let locks = LockManager::connect_lazy(url).unwrap();
    let error = optional(&locks, &["a"]).await.unwrap_err();
    assert!(error.to_string().contains("nobody"), "{error}");
}

#[tokio::test]
async fn first_login_to_distant_server_gets_its_round_trips() {
    let fixture = Fixture::remote(Topology::Sentinel, Duration::ZERO).await;
    let _held = fixture.manager().lock("held").ttl(LONG).acquire().await.unwrap();
    let locks = fixture.builder().connect_lazy().unwrap();
    fixture.proxies().iter().for_each(|proxy| proxy.refuse(true));
    // After such an outage, a call makes only its second attempt.
    for _ in 0..2 {
        assert!(!optional(&locks, &["held"]).await.unwrap());
    }
    for proxy in fixture.proxies() {
        proxy.set_rtt(ms(250));
        proxy.refuse(false);
    }
    // Without calls, the circuit breaker closes.
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert!(optional(&locks, &["held"]).await.unwrap_err().is_conflict());
}
