//! `rediss://` with a custom certificate authority and client certificates.

use lock_runtime::{LockError, LockManager, Tls};
use lock_tests::{Authority, RedisServer, SOON, within};

use crate::support::{CALL_LIMIT, assert_acquires, start_waiter, until_subscribed};

fn tls_url(server: &RedisServer) -> String {
    format!("rediss://127.0.0.1:{}", server.port())
}

async fn connect(url: &str, tls: Tls) -> Result<LockManager, LockError> {
    let builder = LockManager::builder().url(url).default_ttl(SOON).tls(tls);
    within(CALL_LIMIT, "connect", builder.connect()).await
}

/// What this client is told; in time, and about certificates.
async fn refused(url: &str, tls: Tls) -> LockError {
    let error = connect(url, tls).await.expect_err("the server is not for everybody");
    let text = error.to_string().to_lowercase();
    assert!(text.contains("certificate"), "{text}");
    error
}

/// Trusts this authority, and shows a certificate of it.
fn trusted_client(authority: &Authority) -> Tls {
    let identity = authority.identity(&["client"]);
    Tls::new()
        .ca(authority.pem())
        .client(identity.certificate, identity.key)
}

#[tokio::test]
async fn a_client_with_the_right_certificate_locks() {
    let authority = Authority::new();
    let server = authority.server_for_known_clients();
    let manager = connect(&tls_url(&server), trusted_client(&authority)).await.unwrap();
    assert_acquires(&manager, "job").await;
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
    let authority = Authority::new();
    let server = authority.server_for_known_clients();
    refused(&tls_url(&server), Tls::new().ca(authority.pem())).await;
}

#[tokio::test]
async fn a_client_with_a_certificate_of_another_authority_gets_an_error_that_says_so() {
    let (authority, another) = (Authority::new(), Authority::new());
    let server = authority.server_for_known_clients();
    let identity = another.identity(&["client"]);
    let tls = Tls::new()
        .ca(authority.pem())
        .client(identity.certificate, identity.key);
    refused(&tls_url(&server), tls).await;
}

#[tokio::test]
async fn a_server_of_an_authority_that_is_not_trusted_is_refused() {
    let (authority, another) = (Authority::new(), Authority::new());
    let server = authority.server_for_known_clients();
    let identity = authority.identity(&["client"]);
    let tls = Tls::new().ca(another.pem()).client(identity.certificate, identity.key);
    refused(&tls_url(&server), tls).await;
}

#[tokio::test]
async fn a_private_authority_is_trusted_in_place_of_the_machine_s_not_beside_it() {
    // The machine's authorities have signed no certificate for 127.0.0.1; so this says only that
    // nothing is trusted without being named.
    let authority = Authority::new();
    let server = authority.server_for_known_clients();
    refused(&tls_url(&server), Tls::new()).await;
}

#[tokio::test]
async fn a_server_under_another_name_than_its_certificate_is_refused() {
    let authority = Authority::new();
    let server = authority.server_for_known_clients();
    // 127.0.0.1 as an IPv6 address, which stands in no certificate.
    let url = format!("rediss://[::ffff:127.0.0.1]:{}", server.port());
    refused(&url, trusted_client(&authority)).await;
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
async fn user_and_password_work_with_client_certificate() {
    let authority = Authority::new();
    let server = authority.server_for_known_clients();
    server.user("shop", "correct-horse", &["~*", "&*", "+@all"]);
    server.cli(&["ACL", "SETUSER", "default", "off"]);
    let url = format!("rediss://shop:correct-horse@127.0.0.1:{}/3", server.port());
    let manager = connect(&url, trusted_client(&authority)).await.unwrap();
    assert_acquires(&manager, "job").await;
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
    let server = authority.server_for_known_clients();
    let one = connect(&tls_url(&server), trusted_client(&authority)).await.unwrap();
    let two = connect(&tls_url(&server), trusted_client(&authority)).await.unwrap();
    let guard = one.lock("job").acquire().await.unwrap();
    let waiter = start_waiter(&two, "job");
    until_subscribed(&[&server], "job", 1).await;
    guard.release().await.unwrap();
    drop(within(CALL_LIMIT, "the waiter", waiter).await.unwrap().unwrap());
}
