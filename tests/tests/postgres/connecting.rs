//! URLs, passwords and TLS.

use std::sync::atomic::{AtomicBool, Ordering};

use lock_runtime::{LockManager, Tls};
use lock_test_postgres::{PgBouncer, PostgresServer};
use lock_tests::Authority;

use crate::support::*;

#[test]
fn a_wrong_url_names_its_part_and_never_the_password() {
    for (url, part) in [
        ("postgres://u:s3cret@/shop", "host"),
        ("postgres://u:s3cret@h:x/shop", "port"),
        ("postgres://u:a@s3cret@h/shop", "user and password"),
        ("postgres://u:a/s3cret@h/shop", "user and password"),
        ("postgres://h/shop?password=a&s3cret", "query"),
        ("postgresql://u:s3cret@h/shop?sslmode=yes", "query"),
    ] {
        let error = LockManager::connect_lazy(url).unwrap_err();
        assert_says(&error, &format!("URL: {part}:"));
        assert!(!format!("{error:?}").contains("s3cret"), "{error}");
    }
    let builder = |url| LockManager::builder().url(url);
    assert_says(
        &builder("postgres://h").min_replicas(1).connect_lazy().unwrap_err(),
        "synchronous_standby_names",
    );
    assert_says(
        &builder("redis://h")
            .notifications_url("postgres://h")
            .connect_lazy()
            .unwrap_err(),
        "notifications_url",
    );
}

#[tokio::test]
async fn a_login_works_by_url_socket_or_function_and_a_refused_one_names_its_part() {
    let server = PostgresServer::start();
    let pooler = PgBouncer::to(&server);
    server.sql("CREATE ROLE guarded LOGIN PASSWORD 'a@b' IN ROLE shop");
    let login = |login| server.url().replace("shop@", login);
    connect(&format!(
        "postgres:///shop?user=shop&host={}&port={}",
        server.folder().display(),
        server.port()
    ))
    .await;
    connect(&login("guarded:a%40b@")).await;
    let is_rotated = AtomicBool::new(false);
    let credentials = move || {
        std::future::ready(Ok((
            "guarded",
            if is_rotated.swap(true, Ordering::Relaxed) {
                "a@b"
            } else {
                "old"
            },
        )))
    };
    LockManager::builder()
        .url(login(""))
        .credentials(credentials)
        .connect()
        .await
        .unwrap();
    for (url, part) in [
        (login("guarded:wrong@"), "URL: user and password"),
        (login("guarded@"), "URL: user and password"),
        (pooler.url().replace("shop@", "unknown@"), "URL: user and password"),
        (server.url() + "s", "URL: database"),
        (pooler.url() + "s", "URL: database"),
    ] {
        assert_says(&LockManager::connect(url).await.unwrap_err(), part);
    }
}

#[tokio::test]
async fn tls_that_is_asked_for_is_required_and_verified() {
    let (mut server, authority) = (PostgresServer::start(), Authority::new());
    let url = server.url();
    let trusting = |authority: &Authority, url: &str| {
        LockManager::builder()
            .url(url)
            .tls(Tls::new().ca(authority.pem()))
            .connect()
    };
    assert_says(&trusting(&authority, &url).await.unwrap_err(), "offers no TLS");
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
    assert_says(
        &LockManager::connect(format!("{url}?sslmode=disable"))
            .await
            .unwrap_err(),
        "no encryption",
    );
    assert_says(
        &LockManager::connect(format!("{url}?sslmode=require"))
            .await
            .unwrap_err(),
        "Tls::ca",
    );
    assert_says(
        &trusting(&authority, &url.replace("127.0.0.1", "localhost"))
            .await
            .unwrap_err(),
        "not for this host name",
    );
}
