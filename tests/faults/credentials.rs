//! New connections get their user and password from `credentials`.

use std::error::Error;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use lock_runtime::{LockError, LockManager, LockManagerBuilder};
use lock_tests::common::LONG;
use lock_tests::{ClusterGroup, RedisServer, TIMEOUT, eventually, spawn, within};

use crate::connect::sentinel;
use crate::support::{CALL_TIMEOUT, works};

/// A password store that counts its reads.
#[derive(Clone)]
struct Vault(Arc<(Mutex<String>, AtomicUsize)>);

impl Vault {
    fn new(password: &str) -> Vault {
        Vault(Arc::new((Mutex::new(password.to_owned()), AtomicUsize::new(0))))
    }

    fn change(&self, password: &str) {
        password.clone_into(&mut self.0.0.lock().unwrap());
    }

    fn reads(&self) -> usize {
        self.0.1.load(Ordering::SeqCst)
    }

    fn builder(&self, url: &str) -> LockManagerBuilder {
        let vault = self.clone();
        LockManager::builder().url(url).credentials(move || {
            let vault = vault.clone();
            async move {
                vault.0.1.fetch_add(1, Ordering::SeqCst);
                Ok(("locker", vault.0.0.lock().unwrap().clone()))
            }
        })
    }
}

/// Allows only the user of [`Vault::builder`] to log in, and only with this password.
fn protect(server: &RedisServer, password: &str) {
    server.user("locker", password, &["~*", "&*", "+@all"]);
    server.cli(&["ACL", "SETUSER", "default", "off"]);
    // Existing connections would otherwise stay authenticated.
    for user in ["locker", "default"] {
        server.cli(&["CLIENT", "KILL", "USER", user]);
    }
}

#[tokio::test]
async fn calls_succeed_across_password_rotation() {
    let (server, vault) = (RedisServer::start(), Vault::new("first"));
    protect(&server, "first");
    let manager = vault.builder(&server.url()).connect().await.unwrap();
    works(&manager).await;
    vault.change("second");
    protect(&server, "second");
    for _ in 0..10 {
        works(&manager).await;
    }
}

#[tokio::test]
async fn call_retries_until_callback_returns_new_password() {
    let (server, vault) = (RedisServer::start(), Vault::new("first"));
    protect(&server, "first");
    let manager = vault.builder(&server.url()).connect().await.unwrap();
    works(&manager).await;
    protect(&server, "second");
    let before = vault.reads();
    let change = async {
        eventually("the old password was fetched", TIMEOUT, async || vault.reads() > before).await;
        vault.change("second");
    };
    tokio::join!(works(&manager), change);
}

#[tokio::test]
async fn subscription_connection_uses_credentials() {
    let (server, vault) = (RedisServer::start(), Vault::new("first"));
    protect(&server, "first");
    let [holder, waiter] = [(); 2].map(|()| vault.builder(&server.url()));
    let (holder, waiter) = (holder.connect().await.unwrap(), waiter.connect().await.unwrap());
    let guard = holder.lock("job").ttl(LONG).acquire().await.unwrap();
    let waiting = spawn(waiter.lock("job").wait(LONG).backoff(LONG, LONG).acquire());
    eventually("somebody listens", TIMEOUT, async || {
        server.cli(&["PUBSUB", "CHANNELS"]).contains("distributed-lock")
    })
    .await;
    guard.release().await.unwrap();
    drop(within(CALL_TIMEOUT, "the waiter", waiting).await.unwrap().unwrap());
}

#[tokio::test]
async fn every_redlock_server_receives_credentials() {
    let servers = [RedisServer::start(), RedisServer::start(), RedisServer::start()];
    for server in &servers {
        protect(server, "first");
    }
    let vault = Vault::new("first");
    let urls = servers.each_ref().map(RedisServer::url);
    let manager = vault.builder("").redlock(urls).connect().await.unwrap();
    works(&manager).await;
}

#[tokio::test]
async fn sentinel_and_master_receive_same_credentials() {
    let master = RedisServer::start();
    let sentinel = sentinel(master.port(), "");
    protect(&master, "first");
    protect(&sentinel, "first");
    let url = format!("redis+sentinel://127.0.0.1:{}/main", sentinel.port());
    works(&Vault::new("first").builder(&url).connect().await.unwrap()).await;
}

#[tokio::test]
async fn every_cluster_node_receives_credentials() {
    let cluster = ClusterGroup::start();
    for node in cluster.nodes() {
        protect(node, "first");
    }
    let manager = Vault::new("first").builder(&cluster.url()).connect().await.unwrap();
    for number in 0..10 {
        let key = format!("job:{number}");
        manager.lock(key).acquire().await.unwrap().release().await.unwrap();
    }
}

/// Asserts that `connect` fails as unavailable, and returns the message.
async fn refused(builder: LockManagerBuilder) -> String {
    let error = within(CALL_TIMEOUT, "connect", builder.connect()).await.unwrap_err();
    assert!(error.is_unavailable(), "{error:?}");
    error.to_string()
}

#[tokio::test]
async fn failing_or_panicking_callback_returns_unavailable() {
    let server = RedisServer::start();
    let builder = || LockManager::builder().url(server.url());
    let failing = builder().credentials(|| async {
        let number: u8 = "no number".parse()?;
        Ok(("locker", number.to_string()))
    });
    let text = refused(failing).await;
    assert!(text.contains("credentials") && text.contains("invalid digit"), "{text}");
    type Credentials = Result<(String, String), Box<dyn Error + Send + Sync>>;
    let text = refused(builder().credentials(|| async { panic!("no vault") as Credentials })).await;
    assert!(text.contains("credentials") && text.contains("panicked"), "{text}");
}

#[tokio::test]
async fn wrong_credentials_error_hides_password() {
    let server = RedisServer::start();
    protect(&server, "first");
    let text = refused(Vault::new("correct-horse").builder(&server.url())).await;
    assert!(text.contains("credentials"), "{text}");
    assert!(!text.contains("correct-horse"), "{text}");
}

#[tokio::test]
async fn credentials_with_url_password_are_rejected() {
    let builder = Vault::new("first").builder("redis://:second@127.0.0.1:1");
    let error = builder.connect().await.unwrap_err();
    let is_named = matches!(error, LockError::InvalidOption { option, .. } if option == "credentials");
    assert!(is_named, "{error:?}");
}

#[tokio::test]
async fn empty_user_works_with_requirepass() {
    let server = RedisServer::start_with(|config| {
        config.set("requirepass", "secret");
    });
    let builder = LockManager::builder().url(server.url());
    let builder = builder.credentials(async || Ok(("", "secret")));
    works(&builder.connect().await.unwrap()).await;
}

#[tokio::test]
async fn cluster_connects_despite_slow_callback() {
    let cluster = ClusterGroup::start();
    for node in cluster.nodes() {
        protect(node, "first");
    }
    // The callback takes longer than the connect timeout.
    let slow = async || {
        tokio::time::sleep(Duration::from_secs(4)).await;
        Ok(("locker", "first"))
    };
    let builder = LockManager::builder().url(cluster.url()).credentials(slow);
    works(&builder.connect().await.unwrap()).await;
}

#[tokio::test]
async fn call_with_outdated_password_names_credentials_in_error() {
    let (server, vault) = (RedisServer::start(), Vault::new("first"));
    protect(&server, "first");
    let manager = vault.builder(&server.url()).connect().await.unwrap();
    works(&manager).await;
    protect(&server, "second");
    let call = within(CALL_TIMEOUT, "the refusal", manager.lock("job").try_acquire()).await;
    let error = call.unwrap_err();
    assert!(error.is_unavailable());
    assert!(error.to_string().contains("`credentials`"), "{error}");
}

#[tokio::test]
async fn callback_runs_at_most_once_per_second_during_outage() {
    let (mut server, vault) = (RedisServer::start(), Vault::new("first"));
    protect(&server, "first");
    let began = std::time::Instant::now();
    let manager = vault.builder(&server.url()).connect().await.unwrap();
    server.kill();
    let calls = (0..20).map(|number| {
        manager
            .lock(format!("job:{number}"))
            .wait(Duration::from_secs(3))
            .acquire()
    });
    assert!(futures_util::future::join_all(calls).await.iter().all(Result::is_err));
    let reads = vault.reads() as u64;
    assert!((2..=began.elapsed().as_secs() + 1).contains(&reads), "{reads}");
}
