//! Logins, TLS, and errors that say how to fix their cause.

use lock_etcd::EtcdStore;
use lock_etcd::etcd_client::{Certificate, Client, ConnectOptions, TlsOptions};
use lock_tests::Authority;
use lock_tests::etcd::{EtcdCluster, programs};
use lock_tests::server::unused_port;
use lock_tests::traces::Traces;

use crate::support::*;

#[tokio::test(flavor = "multi_thread")]
async fn authentication_works_with_simple_and_jwt_tokens() {
    let key = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&key, "the key that signs tokens").unwrap();
    log_in_with("--auth-token=simple").await;
    log_in_with(&format!(
        "--auth-token=jwt,sign-method=HS256,priv-key={}",
        key.path().display()
    ))
    .await;
}

async fn log_in_with(tokens: &str) {
    let mut cluster = EtcdCluster::start(1, &["--bcrypt-cost=4", tokens]);
    for command in [
        "user add root:root",
        "user grant-role root root",
        "role add shop",
        "role grant-permission shop --prefix=true readwrite lock:a",
        "user add shop:secret",
        "user grant-role shop shop",
        "auth enable",
    ] {
        cluster.etcdctl(command);
    }
    let endpoints = cluster.endpoints();
    let log_in = |password| EtcdStore::connect(&endpoints, Some(ConnectOptions::new().with_user("shop", password)));
    assert_says(&log_in("wrong").await.unwrap_err(), "`ConnectOptions::with_user`");
    // Depending on the server's version, either the connect or the call fails.
    let anonymous = async {
        let locks = manager(
            EtcdStore::connect(&endpoints, None)
                .await
                .map_err(|error| error.to_string())?,
        );
        locks.lock("a").acquire().await.map_err(|error| error.to_string())
    };
    assert_says(&anonymous.await.unwrap_err(), "`ConnectOptions::with_user`");
    let locks = manager(log_in("secret").await.unwrap());
    assert_says(
        &locks.lock("b").acquire().await.unwrap_err(),
        "etcdctl role grant-permission",
    );
    let guard = locks.lock("a").ttl(LONG).acquire().await.unwrap();
    cluster.etcdctl("--user=root:root role grant-permission shop readwrite lock:b");
    locks.lock("b").run(async {}).await.unwrap();
    // A restart invalidates auth tokens of the type `simple`, so the client must log in again.
    cluster.restart(0);
    cluster.until_healthy();
    guard.extend().await.unwrap();
    assert!(locks.inspect("a").await.unwrap().is_some());
    guard.release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn tls_verifies_server_certificate() {
    let (authority, folder, port) = (Authority::new(), tempfile::tempdir().unwrap(), unused_port());
    let identity = authority.identity(&["localhost"]);
    let [certificate, key] = [("cert", identity.certificate), ("key", identity.key)].map(|(name, pem)| {
        std::fs::write(folder.path().join(name), pem).unwrap();
        format!("--{name}-file={}", folder.path().join(name).display())
    });
    let listen = format!("--listen-client-urls=https://127.0.0.1:{port},CLIENT_URL");
    let _cluster = EtcdCluster::start(1, &[&certificate, &key, &listen]);
    let connect = |authority: &Authority| {
        let tls = TlsOptions::new().ca_certificate(Certificate::from_pem(authority.pem()));
        EtcdStore::connect(
            [format!("https://localhost:{port}")],
            Some(ConnectOptions::new().with_tls(tls)),
        )
    };
    let untrusted = connect(&Authority::new()).await.unwrap_err();
    assert_says(&untrusted, "certificate");
    assert!(!untrusted.is_outage());
    manager(connect(&authority).await.unwrap())
        .lock("a")
        .run(async {})
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_client_certificate_is_no_outage() {
    let (authority, folder, port) = (Authority::new(), tempfile::tempdir().unwrap(), unused_port());
    let identity = authority.identity(&["localhost"]);
    let option = |name: &str, pem: &str| {
        std::fs::write(folder.path().join(name), pem).unwrap();
        format!("--{name}-file={}", folder.path().join(name).display())
    };
    let _cluster = EtcdCluster::start(
        1,
        &[
            &option("cert", &identity.certificate),
            &option("key", &identity.key),
            &option("trusted-ca", authority.pem()),
            &format!("--listen-client-urls=https://127.0.0.1:{port},CLIENT_URL"),
        ],
    );
    let tls = TlsOptions::new().ca_certificate(Certificate::from_pem(authority.pem()));
    let options = ConnectOptions::new().with_tls(tls);
    let connect = EtcdStore::connect([format!("https://localhost:{port}")], Some(options));
    let error = connect.await.unwrap_err();
    assert!(!error.is_outage(), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn full_quota_fails_new_calls_but_not_renewals_and_releases() {
    let cluster = EtcdCluster::start(1, &["--quota-backend-bytes=1000000"]);
    let locks = manager(store(&cluster).await);
    let guard = locks.lock("held").acquire().await.unwrap();
    let mut client = Client::connect(cluster.endpoints(), None).await.unwrap();
    while client.put("ballast", vec![0; 100_000], None).await.is_ok() {}
    let call = lock_tests::within(TIMEOUT, "the error", locks.lock("a").wait(LONG).acquire());
    assert_says(&call.await.unwrap_err(), "etcdctl alarm disarm");
    guard.extend().await.unwrap();
    guard.release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn old_server_version_causes_warning() {
    let (traces, cluster) = (
        Traces::of_process(),
        EtcdCluster::start_program(&programs().join("old/etcd"), 1, &[]),
    );
    manager(store(&cluster).await).lock("a").run(async {}).await.unwrap();
    assert_eq!(
        traces.events(|event| event.fields.say("can revoke live leases")).len(),
        1
    );
}

#[tokio::test]
async fn connect_fails_with_invalid_endpoints() {
    let closed = format!("http://127.0.0.1:{}", unused_port());
    let connect = async |endpoints: &[&str]| EtcdStore::connect(endpoints.to_vec(), None).await.unwrap_err();
    assert_says(&connect(&[]).await, "is empty");
    let clusters = [(); 2].map(|()| EtcdCluster::start(1, &[]));
    let [one, other] = clusters.each_ref().map(|cluster| cluster.endpoints().remove(0));
    assert_says(&connect(&[&one, "http://a b"]).await, "write `http://host:2379`");
    assert_says(&connect(&[&one, &other]).await, "different etcd clusters");
    let refused = connect(&[&closed]).await;
    assert_says(&refused, "refused");
    assert!(refused.is_outage());
}
