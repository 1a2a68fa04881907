//! `rediss://` with a custom certificate authority and client certificates.

use lock_runtime::{LockError, LockManager, Tls};
use lock_tests::{Authority, RedisServer, SOON, within};

use crate::support::{CALL_LIMIT, assert_acquires, assert_release_wakes};

fn tls_url(server: &RedisServer) -> String {
    format!("rediss://127.0.0.1:{}", server.port())
}

async fn connect(url: &str, tls: Tls) -> Result<LockManager, LockError> {
    let builder = LockManager::builder().url(url).default_ttl(SOON).tls(tls);
    within(CALL_LIMIT, "connect", builder.connect()).await
}

/// Returns options that trust this authority and present a client certificate that it has issued.
fn trusted_client(authority: &Authority) -> Tls {
    let identity = authority.identity(&["client"]);
    Tls::new()
        .ca(authority.pem())
        .client(identity.certificate, identity.key)
}

#[tokio::test]
async fn server_without_client_auth_needs_only_its_authority() {
    let authority = Authority::new();
    let server = authority.server_with(|config| {
        config.set("tls-auth-clients", "no");
    });
    let manager = connect(&tls_url(&server), Tls::new().ca(authority.pem()))
        .await
        .unwrap();
    assert_acquires(&manager, "job").await;
}

#[tokio::test]
async fn missing_untrusted_or_mismatched_certificate_is_rejected() {
    let (authority, other) = (Authority::new(), Authority::new());
    let server = authority.server_for_known_clients();
    let client = |trusted: &Authority, issuer: &Authority| {
        let identity = issuer.identity(&["client"]);
        Tls::new().ca(trusted.pem()).client(identity.certificate, identity.key)
    };
    // The server's certificate does not contain this spelling of 127.0.0.1.
    let alias = format!("rediss://[::ffff:127.0.0.1]:{}", server.port());
    let url = tls_url(&server);
    for (case, url, tls) in [
        ("no client certificate", &url, Tls::new().ca(authority.pem())),
        ("an untrusted client", &url, client(&authority, &other)),
        ("an untrusted server", &url, client(&other, &authority)),
        ("only the system's authorities", &url, Tls::new()),
        ("another host name", &alias, trusted_client(&authority)),
    ] {
        let error = connect(url, tls).await.expect_err(case);
        assert!(
            error.to_string().to_lowercase().contains("certificate"),
            "{case}: {error}"
        );
    }
}

#[tokio::test]
async fn malformed_certificate_or_key_is_invalid_option() {
    let authority = Authority::new();
    let server = authority.server_for_known_clients();
    let identity = authority.identity(&["client"]);
    let wrong = [
        Tls::new().ca("no certificate"),
        trusted_client(&authority).client("no certificate", identity.key.clone()),
        trusted_client(&authority).client(identity.certificate.clone(), "no key"),
    ];
    for tls in wrong {
        let error = connect(&tls_url(&server), tls).await.unwrap_err();
        let is_expected = matches!(&error, LockError::InvalidOption { option, .. } if option.contains("tls"));
        assert!(is_expected, "{error:?}");
        assert!(!error.to_string().contains("PRIVATE KEY"), "{error}");
    }
}

#[tokio::test]
async fn redlock_servers_accept_tls() {
    let authority = Authority::new();
    let servers: Vec<_> = (0..3).map(|_| authority.server_for_known_clients()).collect();
    let builder = LockManager::builder().redlock(servers.iter().map(tls_url));
    let builder = builder.tls(trusted_client(&authority));
    let manager = within(CALL_LIMIT, "connect", builder.connect()).await.unwrap();
    assert_acquires(&manager, "job").await;
}

#[tokio::test]
async fn release_wakes_waiter_with_client_certificate() {
    let authority = Authority::new();
    let servers = [authority.server_for_known_clients()];
    let client = async || {
        connect(&tls_url(&servers[0]), trusted_client(&authority))
            .await
            .unwrap()
    };
    assert_release_wakes(&[client().await, client().await], "job", &servers, 1).await;
}
