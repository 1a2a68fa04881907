//! URLs, passwords and TLS.

use std::io::{Read as _, Write as _};
use std::net::TcpListener;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use lock_runtime::{LockManager, Tls};
use lock_test_postgres::{PgBouncer, PostgresServer};
use lock_tests::traces::Traces;
use lock_tests::{Authority, Proxy, TIMEOUT, eventually, spawn, within};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ServerConfig, ServerConnection};

use crate::support::*;

#[test]
fn invalid_url_error_names_part_and_hides_password() {
    for (url, part) in [
        ("postgres://u:s3cret@[::1/shop", "host"),
        ("postgres://u:s3cret%@h/shop", "user and password"),
        ("postgres://u:1/a?s3cret=b@h/shop", "user and password"),
        ("postgres://h?password=a@s3cret", "user and password"),
        ("postgres://h/shop&password=s3cret", "database"),
        ("postgres://h/shop?sslmode=require;password=s3cret", "query"),
        ("postgres://h/shop?password=a&s3cret_ssl=b", "query"),
        ("postgres://u:s3cret@h/shop?keepalives_count=128", "query"),
        ("postgres://h/shop?pasword=s3cret", "query"),
        ("postgres://h/shop?sslpassword=s3cret", "query"),
        ("postgres://h/shop?sslpassword=a&s3cret_ssl=1", "query"),
        ("postgres://h/shop?pass=a&b=c&s3cret_ssl=1", "query"),
        ("postgres://h/shop?sslrootcert=ca.crt%26password%3Ds3cret", "query"),
        ("postgres://h/shop?options=password%3Ds3cret", "query"),
        ("postgres://h?dbname=postgres://u:s3cret@h/shop", "database"),
        ("postgres:///shop?host=u:s3cret@h", "host"),
        ("postgres://u:s3cret@h:x/shop", "port"),
        ("postgres://u:a@s3cret@h/shop", "user and password"),
        ("postgres://u:a/s3cret@h/shop", "user and password"),
        ("postgres://h/shop?password=a&s3cret", "query"),
        ("postgresql://u:s3cret@h/shop?sslmode=yes", "query"),
    ] {
        let error = LockManager::connect_lazy(url).unwrap_err();
        assert_says(&error, &format!("invalid {part} in the lock URL:"));
        assert!(!format!("{error:?}").contains("s3cret"), "{error}");
    }
    let builder = |url| LockManager::builder().url(url);
    let replicas = builder("postgres://h").min_replicas(1);
    assert_says(&replicas.connect_lazy().unwrap_err(), "synchronous_standby_names");
    let notifications = builder("redis://h").notifications_url("postgres://h");
    assert_says(&notifications.connect_lazy().unwrap_err(), "notifications_url");
}

#[tokio::test]
async fn each_login_method_works_and_failures_name_their_cause() {
    let server = PostgresServer::start();
    let pooler = PgBouncer::to(&server);
    server.sql("CREATE ROLE guarded LOGIN PASSWORD 'a@b' IN ROLE shop");
    // SCRAM is slow in a debug build.
    let login = |login| server.url().replace("shop@", login) + "?connect_timeout=30";
    connect(&format!(
        "postgres:///shop?user=shop&host={}&port={}",
        server.folder().display(),
        server.port()
    ))
    .await;
    connect(&login("guarded:a%40b@")).await;
    let is_rotated = AtomicBool::new(false);
    let credentials = move || {
        // The old role is refused without SCRAM, which could use up the time for retries.
        let user = ["dropped", "guarded"][usize::from(is_rotated.swap(true, Ordering::Relaxed))];
        std::future::ready(Ok((user, "a@b")))
    };
    let builder = LockManager::builder().url(login("")).credentials(credentials);
    builder.connect().await.unwrap();
    for (url, part) in [
        (login("guarded:wrong@"), "invalid user and password in"),
        (login("guarded@"), "invalid user and password in"),
        (
            pooler.url().replace("shop@", "unknown@"),
            "invalid user and password in",
        ),
        (server.url() + "s", "invalid database in"),
        (pooler.url() + "s", "invalid database in"),
    ] {
        assert_says(&LockManager::connect(url).await.unwrap_err(), part);
    }
}

#[tokio::test]
async fn requested_tls_is_required_and_verified() {
    let (mut server, authority) = (PostgresServer::start(), Authority::new());
    let url = server.url();
    let trusting = |authority: &Authority, url: &str| {
        LockManager::builder()
            .url(url)
            .tls(Tls::new().ca(authority.pem()))
            .connect()
    };
    assert_says(&trusting(&authority, &url).await.unwrap_err(), "does not offer it");
    let identity = authority.identity(&["127.0.0.1"]);
    server.write("server.crt", &identity.certificate);
    server.write("server.key", &identity.key);
    server.write("ca.crt", authority.pem());
    server.write("pg_hba.conf", "local all all trust\nhostssl all all all trust\n");
    server.set("ssl", "on");
    assert!(!is_taken(&trusting(&authority, &url).await.unwrap(), "a").await);
    connect(&url).await;
    connect(&format!(
        "{url}?sslmode=verify-full&sslrootcert={}/data/ca.crt",
        server.folder().display()
    ))
    .await;
    for (mode, text) in [
        ("disable", "no encryption"),
        ("disable", "invalid login"),
        ("verify-full", "Tls::ca"),
    ] {
        let result = LockManager::connect(format!("{url}?sslmode={mode}")).await;
        assert_says(&result.unwrap_err(), text);
    }
    let other_host = trusting(&authority, &url.replace("127.0.0.1", "localhost")).await;
    assert_says(&other_host.unwrap_err(), "not for this host name");
}

#[test]
fn misspelt_or_unsupported_security_parameter_is_rejected_by_name() {
    for query in [
        "sslmod=require",
        "ssl_mode=disable",
        "SSLMODE=disable",
        "slmode=disable",
        "mode=verify-full",
        "sslmode=verify_full",
        "sslmode=verify-ca",
        "sslrootcrt=ca.crt",
        "sslrootcert=system&sslmode=require",
        "chanel_bindng=prefer",
        "channel_binding=required",
        "ssl=1",
        "ssl=true&sslmode=disable",
        "requiressl=0&sslmode=verify-full",
        "sslmode=verify-full&ssl-mode=disable",
        "ssl-mode=verify-full&sslmode=prefer",
        "sslrootcert=system&ssl-ca=",
        "tls=true",
        "sslaccept=strict",
        "sslcrl=revoked.crl",
        "sslcertmode=require",
        "sslnegotiation=direct",
        "ssl_max_protocol_version=TLSv1.1",
        "gssencmode=require",
        "require_auth=scram-sha-256",
        "requirepeer=postgres",
    ] {
        let error = LockManager::connect_lazy(format!("postgres://h/shop?{query}")).unwrap_err();
        assert_says(&error, "invalid query in the lock URL:");
        assert_says(&error, &format!("`{}`", query.split_once('=').unwrap().0));
    }
}

#[test]
fn parameters_of_other_clients_are_ignored_and_logged() {
    let traces = Traces::of_process();
    let query =
        "pgbouncer=true&statement-cache-capacity=0&options[search_path]=x&pool_mode=session&password=a&s3cret=b";
    LockManager::connect_lazy(format!("postgres://h/shop?{query}")).unwrap();
    let events = traces.events(|event| event.fields.say("`pgbouncer`"));
    assert_eq!(
        events[0].fields.get("parameters"),
        "`pgbouncer`, `statement-cache-capacity`, `options[search_path]`, `pool_mode`, a parameter after `password` \
         (name hidden, as it may be part of that secret)"
    );
}

#[tokio::test]
async fn connect_timeout_sets_how_long_connect_waits_for_login() {
    let server = PostgresServer::start();
    server.pause();
    let connect = |seconds| LockManager::connect(format!("{}?connect_timeout={seconds}", server.url()));
    // As in libpq, the last two mean no limit.
    let patient = [600, 0, -1].map(|seconds| spawn(connect(seconds)));
    let short = within(3 * SECOND, "a timeout of 1 s", connect(1)).await;
    assert_says(&short.unwrap_err(), "did not reply in time");
    let by_default = LockManager::connect(server.url()).await;
    assert_says(&by_default.unwrap_err(), "did not reply in time");
    server.resume();
    for connected in patient {
        connected.await.unwrap().unwrap();
    }
    // The long timeout does not extend the retries of a rejected login.
    let rejected = LockManager::builder()
        .url(format!("{}?connect_timeout=600", server.url()))
        .credentials(|| async { Ok(("nobody", "")) });
    let rejected = within(TIMEOUT, "a rejected login", rejected.connect()).await;
    assert_says(&rejected.unwrap_err(), "invalid user and password in");
}

#[tokio::test]
async fn login_that_hangs_does_not_hold_up_connect_without_timeout() {
    let database = lock_test_postgres::TestDatabase::new();
    let proxy = Proxy::to_port(database.port());
    proxy.freeze();
    let url = format!("{}?connect_timeout=0", database.url_at(proxy.port()));
    let connected = spawn(LockManager::connect(url));
    eventually("both logins have begun", TIMEOUT, async || proxy.connections() >= 2).await;
    proxy.hold_back();
    proxy.thaw();
    within(TIMEOUT, "connect", connected).await.unwrap().unwrap();
}

#[tokio::test]
async fn listen_and_statement_cancellation_work_over_tls() {
    let mut server = PostgresServer::start();
    let identity = Authority::new().identity(&[]);
    server.write("server.crt", &identity.certificate);
    server.write("server.key", &identity.key);
    server.set("ssl", "on");
    let proxy = Proxy::with_rtt(server.port(), Duration::from_millis(40));
    let url = server.url_at(proxy.port());
    let locks = connect(&format!("{url}?sslmode=require&connect_timeout=60")).await;
    let (guard, waiter) = (hold(&locks, "a").await, locks.clone());
    let waiter = spawn(async move { drop(hold(&waiter, "a").await) });
    // A manager that mistook the server for a pooler would not listen.
    let listening = "SELECT count(*) FROM pg_stat_activity WHERE query LIKE 'LISTEN %'";
    eventually("the manager listens", TIMEOUT, async || server.sql(listening) == "1").await;
    drop(guard);
    waiter.await.unwrap();
    server.set("synchronous_standby_names", "*");
    let log = server.folder().join("log");
    eventually("a statement is cancelled", 3 * TIMEOUT, async || {
        assert!(locks.lock("b").try_acquire().await.is_err());
        let log = std::fs::read_to_string(&log).unwrap();
        log.contains("canceling wait for synchronous replication due to user request")
    })
    .await;
}

/// Returns true if a client with this `sslmode` completes a handshake with a server that presents
/// `certificate` and signs with `key`.
async fn completes_handshake(mode: &str, certificate: &str, key: &str) -> bool {
    #[allow(deprecated, reason = "the tests use ring, because AWS-LC is slow to build")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).unwrap();
    let identity = CertifiedKey::new(
        vec![CertificateDer::from_pem_slice(certificate.as_bytes()).unwrap()],
        provider.key_provider.load_private_key(key).unwrap(),
    );
    let config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(SingleCertAndKey::from(identity)));
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!(
        "postgres://{}?connect_timeout=60&sslmode={mode}",
        listener.local_addr().unwrap()
    );
    let locks = LockManager::connect_lazy(url).unwrap();
    let call = spawn(async move { locks.lock("a").wait(LONG).acquire().await.map(drop) });
    let server = tokio::task::spawn_blocking(move || {
        let (mut socket, _) = listener.accept().unwrap();
        socket.read_exact(&mut [0; 8]).unwrap();
        socket.write_all(b"S").unwrap();
        let mut tls = ServerConnection::new(Arc::new(config)).unwrap();
        tls.complete_io(&mut socket).is_ok()
    });
    let is_complete = server.await.unwrap();
    call.abort();
    is_complete
}

#[tokio::test]
async fn server_must_own_certificate_key_even_without_verification() {
    let authority = Authority::new();
    let (current, wrong) = (authority.identity(&[]), authority.identity(&[]));
    // Before version 3.2, OpenSSL creates a version 1 certificate here.
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join("key"), &current.key).unwrap();
    let script = "openssl req -new -key key -subj /CN=db | openssl x509 -req -signkey key";
    let mut shell = std::process::Command::new("sh");
    let old = shell.args(["-c", script]).current_dir(&folder).output().unwrap().stdout;
    for certificate in [&current.certificate, &String::from_utf8(old).unwrap()] {
        for mode in ["prefer", "require"] {
            for version in ["TLSv1.2", "TLSv1.3"] {
                let mode = format!("{mode}&ssl_max_protocol_version={version}");
                assert!(completes_handshake(&mode, certificate, &current.key).await, "{mode}");
                assert!(!completes_handshake(&mode, certificate, &wrong.key).await, "{mode}");
            }
        }
    }
}
