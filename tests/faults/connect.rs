//! `connect` uses every part of the URL. Its errors arrive within 5 s, name the cause, and never
//! show the password.

use std::error::Error as _;
use std::io::{Read as _, Write as _};
use std::net::TcpListener;

use futures_util::future::join_all;
use lock_runtime::{LockError, LockManager, Tls};
use lock_tests::common::runtime;
use lock_tests::server::unused_port;
use lock_tests::{Authority, RedisServer, within};

use crate::support::{CALL_TIMEOUT, works};

/// A password that no message may show.
const SECRET: &str = "correct-horse";

/// Asserts that `connect` fails in time without showing the password, and returns its error.
async fn refused(url: &str) -> LockError {
    let error = within(CALL_TIMEOUT, url, LockManager::connect(url))
        .await
        .expect_err(url);
    let mut texts = vec![error.to_string(), format!("{error:?}")];
    let mut source = error.source();
    while let Some(error) = source {
        texts.extend([error.to_string(), format!("{error:?}")]);
        source = error.source();
    }
    for text in texts {
        assert!(!text.contains(SECRET), "the password is in {text:?}");
    }
    error
}

/// Asserts that the message contains `part`, ignoring case.
fn names(error: &LockError, part: &str) {
    let text = error.to_string();
    assert!(
        text.to_lowercase().contains(&part.to_lowercase()),
        "no {part:?} in {text:?}"
    );
}

fn with_password() -> RedisServer {
    RedisServer::start_with(|config| {
        config.set("requirepass", SECRET);
    })
}

#[tokio::test]
async fn non_redis_server_error_names_address() {
    let web = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = web.local_addr().unwrap().to_string();
    // This thread runs until the test process ends.
    std::thread::spawn(move || {
        for stream in web.incoming() {
            let Ok(mut stream) = stream else { continue };
            let _ = stream.read(&mut [0; 1024]);
            let _ = stream.write_all(b"HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\n\r\n");
        }
    });
    names(&refused(&format!("redis://{address}")).await, &address);
}

#[tokio::test]
async fn unresolvable_host_error_names_host() {
    // A DNS label has at most 63 bytes, so the resolver fails without a query.
    let host = format!("{}.test", "h".repeat(64));
    names(&refused(&format!("redis://user:{SECRET}@{host}:6379")).await, &host);
}

#[tokio::test]
async fn invalid_ip_address_error_mentions_host() {
    names(
        &refused(&format!("redis://user:{SECRET}@127.0.0.256:6379")).await,
        "host",
    );
}

#[tokio::test]
async fn missing_database_error_mentions_database() {
    let server = RedisServer::start();
    let error = refused(&server.url_with("", "/99")).await;
    names(&error, "database");
}

#[tokio::test]
async fn denied_select_error_names_permission() {
    let server = RedisServer::start();
    server.user("shop", SECRET, &["~*", "&*", "+@all", "-select"]);
    let error = refused(&server.url_with(&format!("shop:{SECRET}@"), "/3")).await;
    names(&error, "grant `+select`");
}

#[tokio::test]
async fn unneeded_password_connects_or_error_suggests_removing_it() {
    let server = RedisServer::start();
    // Redis 6 and later take any password for a default user that has none; older ones refuse.
    let connected = LockManager::connect(&server.url_with(&format!(":{SECRET}@"), "")).await;
    match connected {
        Ok(manager) => works(&manager).await,
        Err(error) => names(&error, "remove them if the server requires no password"),
    }
}

#[tokio::test]
async fn connect_logs_in_as_user_from_url() {
    let server = RedisServer::start_with(|config| {
        config
            .set("user", format!("shop on >{SECRET} ~* &* +@all"))
            .set("user", "default off");
    });
    let manager = LockManager::connect(&server.url_with(&format!("shop:{SECRET}@"), ""))
        .await
        .unwrap();
    works(&manager).await;
    assert!(server.cli(&["CLIENT", "LIST"]).contains("user=shop"));
}

#[tokio::test]
async fn user_without_password_never_becomes_default_user() {
    let server = RedisServer::start_with(|config| _ = config.set("user", "locker on nopass ~* &* +@all"));
    let of_socket = format!("{}?user=locker", server.unix_url());
    for url in [
        server.url_with("locker:@", ""),
        server.url_with("locker@", "?protocol=resp3"),
        of_socket,
    ] {
        let manager = LockManager::connect(&url).await.unwrap();
        works(&manager).await;
        let clients = server.cli(&["CLIENT", "LIST"]);
        assert!(!clients.contains("user=default"), "{url}: {clients}");
    }
    names(&refused(&server.url_with("nobody:@", "")).await, "user");
}

#[tokio::test]
async fn password_without_its_colon_gets_an_example() {
    let server = with_password();
    let error = refused(&server.url_with(&format!("{SECRET}@"), "")).await;
    names(&error, "`redis://:password@host`");
    let advised = server.url_with(&format!(":{SECRET}@"), "");
    works(&LockManager::connect(advised).await.unwrap()).await;
}

#[tokio::test]
async fn byte_order_mark_before_url_is_ignored() {
    let server = RedisServer::start();
    let url = format!("\u{feff}{}\r\n", server.url());
    works(&LockManager::connect(url).await.unwrap()).await;
}

#[tokio::test]
async fn connect_selects_database_from_url() {
    let server = RedisServer::start();
    let manager = LockManager::connect(&server.url_with("", "/3")).await.unwrap();
    let _guard = manager.lock("job").acquire().await.unwrap();
    assert!(!server.exists("lock:job"), "the lock is in database 0");
    assert!(server.cli(&["INFO", "keyspace"]).contains("db3:"));
}

#[tokio::test]
async fn connect_tries_every_address_of_host() {
    // The server listens on 127.0.0.1, but localhost may resolve to ::1 first.
    let server = RedisServer::start();
    let url = format!("redis://localhost:{}", server.port());
    works(&LockManager::connect(&url).await.unwrap()).await;
}

#[tokio::test]
async fn unix_url_connects_only_through_socket() {
    let server = RedisServer::start();
    let manager = LockManager::connect(&server.unix_url()).await.unwrap();
    let _guard = manager.lock("job").acquire().await.unwrap();
    assert!(server.exists("lock:job"));
    let clients = server.cli(&["CLIENT", "LIST"]);
    let ours = clients.lines().filter(|line| line.contains("user=default"));
    for client in ours {
        assert!(client.contains("redis.sock"), "not a Unix socket: {client}");
    }
}

#[tokio::test]
async fn unix_url_user_password_and_database_are_used() {
    let server = RedisServer::start_with(|config| {
        config
            .set("user", format!("shop on >{SECRET} ~* &* +@all"))
            .set("user", "default off");
    });
    let url = format!("{}?user=shop&pass={SECRET}&db=3", server.unix_url());
    let manager = LockManager::connect(&url).await.unwrap();
    let _guard = manager.lock("job").acquire().await.unwrap();
    assert!(server.cli(&["INFO", "keyspace"]).contains("db3:"));
}

#[tokio::test]
async fn debug_output_hides_password() {
    let server = with_password();
    let url = server.url_with(&format!(":{SECRET}@"), "");
    let builder = format!("{:?}", LockManager::builder().url(&url));
    assert!(!builder.contains(SECRET), "{builder}");
    let manager = LockManager::connect(&url).await.unwrap();
    let manager = format!("{manager:?}");
    assert!(!manager.contains(SECRET), "{manager}");
}

#[tokio::test]
async fn call_after_password_change_fails_without_showing_password() {
    let server = with_password();
    let url = server.url_with(&format!(":{SECRET}@"), "");
    let manager = LockManager::connect(&url).await.unwrap();
    server.cli(&["CONFIG", "SET", "requirepass", "another"]);
    server.cli(&["CLIENT", "KILL", "USER", "default"]);
    let error = within(CALL_TIMEOUT, "acquire", manager.lock("job").try_acquire())
        .await
        .unwrap_err();
    assert!(error.is_unavailable(), "{error:?}");
    assert!(!format!("{error} {error:?}").contains(SECRET), "{error:?}");
}

#[tokio::test]
async fn read_only_user_gets_unavailable() {
    let server = RedisServer::start_with(|config| {
        config.set("user", "default on nopass ~* &* +@read +@connection");
    });
    // The error may come from `connect` or from the first acquire.
    let error = match LockManager::connect(&server.url()).await {
        Ok(manager) => manager.lock("job").try_acquire().await.unwrap_err(),
        Err(error) => error,
    };
    assert!(error.is_unavailable(), "{error:?}");
}

#[test]
fn missing_url_error_names_builder_method() {
    let error = runtime().block_on(LockManager::builder().connect()).unwrap_err();
    let wrong = matches!(error, LockError::InvalidUrl { .. } | LockError::InvalidOption { .. });
    assert!(wrong, "{error:?}");
    names(&error, ".url(");
}

#[tokio::test]
async fn unescaped_password_character_error_shows_encoding() {
    for (character, written) in [('#', "%23"), ('/', "%2F"), ('?', "%3F")] {
        for scheme in ["redis", "rediss", "redis+sentinel", "redis+cluster", "redlock"] {
            for start in [":", "user:", "user:1"] {
                let url = format!("{scheme}://{start}{character}{SECRET}@127.0.0.1:6379/0");
                names(&refused(&url).await, written);
            }
        }
        let servers = [1, 2, 3].map(|port| format!("redis://user:1{character}{SECRET}@127.0.0.1:{port}"));
        let error = LockManager::builder().redlock(servers).connect().await.unwrap_err();
        names(&error, written);
    }
}

#[tokio::test]
async fn valkey_schemes_are_aliases_of_redis_schemes() {
    let servers = [RedisServer::start(), RedisServer::start(), RedisServer::start()];
    let urls = servers.each_ref().map(|server| server.url().replace("redis", "valkey"));
    works(&LockManager::connect(&urls[0]).await.unwrap()).await;
    works(&LockManager::builder().redlock(urls).connect().await.unwrap()).await;
    // No server listens here. A connection error proves that the scheme was accepted.
    let port = unused_port();
    for scheme in [
        "valkey",
        "valkeys",
        "VALKEY+SENTINEL",
        "valkeys+sentinel",
        "valkey+cluster",
        "valkeys+cluster",
    ] {
        let service = if scheme.to_lowercase().ends_with("sentinel") {
            "/main"
        } else {
            ""
        };
        let mut builder = LockManager::builder().url(format!("{scheme}://127.0.0.1:{port}{service}"));
        if scheme.starts_with("valkeys") {
            builder = builder.tls(Tls::new().ca(Authority::new().pem()));
        }
        names(&builder.connect().await.unwrap_err(), "Redis server is running");
    }
}

/// Starts a sentinel that monitors the master at this local port.
pub(crate) fn sentinel(master: u16, password: &str) -> RedisServer {
    RedisServer::start_with(|config| {
        config
            .sentinel()
            .set("sentinel monitor", format_args!("main 127.0.0.1 {master} 1"));
        if !password.is_empty() {
            config.set("requirepass", password);
        }
    })
}

#[tokio::test]
async fn unreachable_master_error_points_to_sentinel_configuration() {
    let master = unused_port();
    let sentinel = sentinel(master, "");
    let error = refused(&format!("redis+sentinel://127.0.0.1:{}/main", sentinel.port())).await;
    names(&error, &format!("127.0.0.1:{master}"));
    names(&error, "the sentinels report this address for the master");
    names(&error, "sentinel monitor");
}

#[tokio::test]
async fn sentinel_password_is_decoded_once_and_named_in_errors() {
    let master = RedisServer::start();
    let sentinel = sentinel(master.port(), "p%41+ss");
    let url = format!("redis+sentinel://127.0.0.1:{}/main", sentinel.port());
    let with_password = format!("{url}?sentinel_password=p%2541+ss");
    works(&LockManager::connect(&with_password).await.unwrap()).await;
    names(&refused(&url).await, "sentinel_password");
    names(
        &refused(&format!("{url}?sentinel_password={SECRET}")).await,
        "sentinel_password",
    );
}

#[tokio::test]
async fn wrong_scheme_for_topology_is_explained() {
    let server = RedisServer::start();
    let sentinel = sentinel(server.port(), "");
    names(&refused(&sentinel.url()).await, "redis+sentinel://");
    let url = format!("redis+sentinel://127.0.0.1:{}/main", server.port());
    names(&refused(&url).await, "not a sentinel");
    names(&refused("redis://127.0.0.1:1,127.0.0.1:2").await, "redis+cluster://");
}

#[tokio::test]
async fn maxclients_error_names_setting() {
    let server = RedisServer::start();
    server.user("shop", SECRET, &["~*", "&*", "+@all"]);
    let _first = LockManager::connect(server.url()).await.unwrap();
    server.cli(&["CONFIG", "SET", "maxclients", "1"]);
    // The server's error is read as the reply to the first command, which may be AUTH or SELECT.
    let login = format!("shop:{SECRET}@");
    for url in [server.url(), server.url_with(&login, ""), server.url_with("", "/3")] {
        // Repeat, because either the error reply or the connection reset may arrive first.
        for _ in 0..20 {
            let error = refused(&url).await;
            assert!(error.is_unavailable(), "{error:?}");
            names(&error, "`maxclients`");
        }
    }
}

#[tokio::test]
async fn disabled_command_error_names_cause_without_password() {
    let server = RedisServer::start_with(|config| {
        config
            .set("user", format!("shop on >{SECRET} ~* &* +@all"))
            .set("rename-command", "SELECT renamed");
    });
    let error = refused(&server.url_with(&format!("shop:{SECRET}@"), "/3")).await;
    names(&error, "remove the database number");
}

#[tokio::test]
async fn multi_server_url_without_running_server_is_unavailable() {
    for url in [
        "redis+sentinel://127.0.0.1:1,127.0.0.1:2/service",
        "redis+cluster://127.0.0.1:1,127.0.0.1:2",
        "redlock://127.0.0.1:1,127.0.0.1:2,127.0.0.1:3",
    ] {
        let error = refused(url).await;
        assert!(error.is_unavailable(), "{url}: {error:?}");
        assert!(error.to_string().contains("Redis server is running"), "{url}: {error}");
    }
}

#[tokio::test]
async fn unknown_scheme_error_lists_known_schemes() {
    let text = refused("memcached://127.0.0.1").await.to_string();
    for scheme in [
        "memory://",
        "redis://",
        "rediss://",
        "unix://",
        "redis+sentinel://",
        "redis+cluster://",
        "redlock://",
    ] {
        assert!(text.contains(scheme), "{scheme} is missing: {text}");
    }
}

#[tokio::test]
async fn invalid_url_error_names_wrong_part() {
    for (url, part) in [
        ("", "scheme"),
        ("nonsense", "scheme"),
        ("127.0.0.1:6379", "scheme"),
        ("127.0.0.1:6379", "redis://"),
        ("mysql://127.0.0.1", "scheme"),
        ("http://user:SECRET@127.0.0.1:6379", "http"),
        ("\"redis://:SECRET@127.0.0.1:1\"", "quotes"),
        ("redis://127.0.0.1:1 # production", "comment"),
        ("postgres://127.0.0.1:1/shop\t# production", "comment"),
        ("redis://", "host"),
        ("redis://user:SECRET@127.0.0.1:99999", "port"),
        ("redis://127.0.0.1:port", "port"),
        ("redis://user:SECRET@127.0.0.1:6379/orders", "database"),
        ("redis://127.0.0.1:6379/-1", "database"),
        ("redis://127.0.0.1:6379/4294967295", "database"),
        ("unix://", "path"),
        ("redis+sentinel://127.0.0.1:1,127.0.0.1:2", "service"),
        ("redis+sentinel://127.0.0.1:1,,127.0.0.1:2/service", "host"),
        ("redis+sentinel://127.0.0.1:1/service/two", "database"),
        ("redis+sentinel://127.0.0.1:1/service?user=x", "query"),
        ("redis+cluster://127.0.0.1:1,127.0.0.1:port", "port"),
        ("redis+cluster://127.0.0.1:1,127.0.0.1:2/1", "database"),
        ("redlock://127.0.0.1:1", "host"),
        ("redlock://127.0.0.1:1,127.0.0.1:2,127.0.0.1:1", "host and port"),
    ] {
        let error = refused(&url.replace("SECRET", SECRET)).await;
        assert!(matches!(error, LockError::InvalidUrl { .. }), "{url}: {error:?}");
        names(&error, part);
    }
}

#[tokio::test]
async fn unreachable_server_is_unavailable_and_error_names_address() {
    let hung = RedisServer::start();
    hung.pause();
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("file");
    std::fs::write(&file, "").unwrap();
    let cases = [
        (format!("redis://:{SECRET}@"), format!("127.0.0.1:{}", unused_port())),
        ("redis://".into(), format!("127.0.0.1:{}", hung.port())),
        ("redis://".into(), silent.local_addr().unwrap().to_string()),
        ("rediss://".into(), silent.local_addr().unwrap().to_string()),
        ("unix://".into(), hung.socket().display().to_string()),
        ("unix://".into(), folder.path().join("missing").display().to_string()),
        ("unix://".into(), file.display().to_string()),
    ];
    join_all(cases.map(async |(scheme, address)| {
        let error = refused(&format!("{scheme}{address}")).await;
        assert!(error.is_unavailable(), "{scheme}{address}: {error:?}");
        names(&error, &address);
    }))
    .await;
}

#[tokio::test]
async fn rejected_login_error_mentions_password_without_showing_it() {
    let server = RedisServer::start_with(|config| {
        config.set("requirepass", "another");
    });
    let unknown_user = server.url_with(&format!("nobody:{SECRET}@"), "");
    names(&refused(&unknown_user).await, "user");
    for url in [
        server.url(),
        server.unix_url(),
        server.url_with(&format!(":{SECRET}@"), ""),
        format!("{}?pass={SECRET}", server.unix_url()),
        unknown_user,
    ] {
        names(&refused(&url).await, "password");
    }
}

#[tokio::test]
async fn url_password_is_percent_decoded_and_used() {
    let server = RedisServer::start_with(|config| {
        config.set("requirepass", "p@ss/w:rd%");
    });
    server.user("locker", "p@ss/w:rd%", &["~*", "&*", "+@all"]);
    for user in ["", "default", "locker"] {
        let url = server.url_with(&format!("{user}:p%40ss%2Fw%3Ard%25@"), "");
        works(&LockManager::connect(url).await.unwrap()).await;
    }
}
