//! `redis+sentinel://`: finding the master and connecting to it.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;

use lock_runtime::LockError;
use lock_tests::sentinel_group::SentinelSetup;
use lock_tests::server::unused_port;
use lock_tests::{SentinelGroup, until_renewed};

use crate::support::{
    LONG, assert_acquires, assert_conflict, connect_error, hold_with_fast_renewal, lock_keys, manager, two_managers,
};

#[tokio::test]
async fn locks_are_stored_on_current_master() {
    let group = SentinelGroup::start();
    let [one, two] = two_managers(&group.url()).await;
    let guard = one.lock("job").acquire().await.unwrap();
    assert_eq!(lock_keys(&group.servers[0]), ["lock:job"]);
    assert_conflict(&two, "job").await;
    // A manager that connects to the master directly sees the same lock.
    assert_conflict(&manager(&group.servers[0].url(), "direct").await, "job").await;
    guard.release().await.unwrap();
    assert_acquires(&two, "job").await;
}

#[tokio::test]
async fn url_database_and_password_apply_to_master() {
    let group = SentinelGroup::start_with(SentinelSetup {
        password: Some("correct-horse"),
        ..SentinelSetup::default()
    });
    let url = group.url_with(":correct-horse@", "/mymaster/3");
    let manager = manager(&url, "one").await;
    let _guard = manager.lock("job").ttl(LONG).acquire().await.unwrap();
    assert!(group.servers[0].cli(&["INFO", "keyspace"]).contains("db3:"));
    assert!(lock_keys(&group.servers[0]).is_empty());
}

#[tokio::test]
async fn url_password_is_also_used_for_sentinels() {
    let group = SentinelGroup::start_with(SentinelSetup {
        password: Some("correct-horse"),
        sentinel_password: Some("correct-horse"),
        ..SentinelSetup::default()
    });
    let url = group.url_with(":correct-horse@", "/mymaster");
    assert_acquires(&manager(&url, "one").await, "job").await;
}

#[tokio::test]
async fn connect_errors_name_their_cause() {
    let group = SentinelGroup::start();
    let error = connect_error(&group.url_with("", "/mymistake")).await;
    assert!(error.to_string().contains("mymistake"), "{error}");

    let error = connect_error("redis+sentinel://127.0.0.1:26379").await;
    assert!(matches!(error, LockError::InvalidUrl { .. }), "{error:?}");
    assert!(error.to_string().contains("service"), "{error}");

    let closed = [unused_port(), unused_port()].map(|port| format!("127.0.0.1:{port}"));
    let error = connect_error(&format!("redis+sentinel://{}/mymaster", closed.join(","))).await;
    assert!(error.is_unavailable(), "{error:?}");
    assert!(
        closed.iter().any(|address| error.to_string().contains(address)),
        "{error}"
    );

    let not_a_sentinel = group.servers[0].port();
    let error = connect_error(&format!("redis+sentinel://127.0.0.1:{not_a_sentinel}/mymaster")).await;
    assert!(error.to_string().to_lowercase().contains("sentinel"), "{error}");
}

#[tokio::test]
async fn connect_succeeds_while_most_sentinels_are_dead_or_hung() {
    let mut group = SentinelGroup::start_with(SentinelSetup {
        sentinels: Some(3),
        ..SentinelSetup::default()
    });
    group.sentinels[0].pause();
    group.sentinels[1].kill();
    assert_acquires(&manager(&group.url(), "one").await, "job").await;
}

#[tokio::test]
async fn locks_work_while_all_sentinels_are_dead() {
    let mut group = SentinelGroup::start();
    let [one, two] = two_managers(&group.url()).await;
    let guard = hold_with_fast_renewal(&one, "job").await;
    group.sentinels[0].kill();
    until_renewed(guard.lease()).await;
    assert_conflict(&two, "job").await;
    assert_acquires(&two, "another").await;
}

#[tokio::test]
async fn replica_reported_as_master_is_rejected() {
    let group = SentinelGroup::start();
    let port = fake_sentinel(group.servers[1].port());
    let error = connect_error(&format!("redis+sentinel://127.0.0.1:{port}/mymaster")).await;
    assert!(error.is_unavailable(), "{error:?}");
    let text = error.to_string();
    assert!(text.contains("replica") || text.contains("master"), "{text}");
}

/// Starts a fake sentinel that reports the server at the port `master` as the master. Returns its
/// port.
fn fake_sentinel(master: u16) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    // The thread runs until the process ends.
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            std::thread::spawn(move || {
                let mut replies = stream.try_clone().unwrap();
                for line in BufReader::new(stream).lines().map_while(Result::ok) {
                    let master = master.to_string();
                    let reply = match line.to_ascii_lowercase().as_str() {
                        "get-master-addr-by-name" => {
                            format!("*2\r\n$9\r\n127.0.0.1\r\n${}\r\n{master}\r\n", master.len())
                        }
                        "role" => "*2\r\n$8\r\nsentinel\r\n*1\r\n$8\r\nmymaster\r\n".to_owned(),
                        "ping" => "+PONG\r\n".to_owned(),
                        "masters" => format!(
                            "*1\r\n*8\r\n$4\r\nname\r\n$8\r\nmymaster\r\n$2\r\nip\r\n$9\r\n127.0.0.1\r\n\
                             $4\r\nport\r\n${}\r\n{master}\r\n$5\r\nflags\r\n$6\r\nmaster\r\n",
                            master.len()
                        ),
                        "subscribe" | "psubscribe" => return,
                        _ => continue,
                    };
                    if replies.write_all(reply.as_bytes()).is_err() {
                        return;
                    }
                }
            });
        }
    });
    port
}
