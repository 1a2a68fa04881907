//! Tests of the test harness.

use std::cell::Cell;
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::time::{Duration, Instant};

use lock_tests::common::{LONG, ms};
use lock_tests::process::Owned;
use lock_tests::{
    Backend, DropPoint, Proxy, RedisServer, TIMEOUT, at_rate, drop_at, drop_at_each_await, eventually_blocking,
    on_each_server, process,
};

/// Connects a plain Redis client through the proxy, with a read timeout of 2 s.
fn client(proxy: &Proxy) -> redis::Connection {
    let client = redis::Client::open(proxy.url()).unwrap();
    let connection = client.get_connection().unwrap();
    connection.set_read_timeout(Some(Duration::from_secs(2))).unwrap();
    connection
}

#[on_each_server]
#[tokio::test]
async fn server_shows_its_locks_until_it_restarts_empty(backend: Backend) {
    let (mut server, locks) = crate::support::connected(backend).await;
    server.add_foreign_holder("lock:job", LONG);
    let waiter = lock_tests::spawn(locks.lock("job").wait(LONG).acquire());
    crate::support::until_subscribed(&*server, "job").await;
    assert_eq!(server.holder("lock:job").as_deref(), Some("foreign"));
    assert!((LONG / 2..=LONG).contains(&server.remaining("lock:job").unwrap()));
    assert!(server.locks_in_use().contains(&"lock:job".to_owned()));
    waiter.abort();
    locks.shutdown(TIMEOUT).await;
    server.restart_empty();
    assert_eq!(server.locks_in_use(), [""; 0]);
}

#[test]
fn server_listens_only_on_loopback() {
    let server = RedisServer::start();
    assert_eq!(server.cli(&["CONFIG", "GET", "bind"]), "bind\n127.0.0.1");
}

#[test]
fn dropped_server_stops_and_removes_its_folder() {
    let server = RedisServer::start();
    let (url, socket) = (server.url(), server.socket());
    drop(server);
    assert!(redis::Client::open(url).unwrap().get_connection().is_err());
    assert!(!socket.parent().unwrap().exists());
}

#[cfg(target_os = "linux")]
#[test]
fn child_process_dies_with_parent() {
    // The shell stands in for the test process: killing it must also kill its child.
    let setpriv = process::find_program("setpriv").expect("util-linux is installed");
    let mut shell = process::command("sh");
    let script = format!("{} --pdeathsig KILL -- sleep 600 & echo $!; wait", setpriv.display());
    shell.args(["-c", &script]).stdout(std::process::Stdio::piped());
    let mut shell = Owned::spawn(shell);
    let mut pid = String::new();
    let mut output = std::io::BufReader::new(shell.child().stdout.take().unwrap());
    std::io::BufRead::read_line(&mut output, &mut pid).unwrap();
    let status = format!("/proc/{}/comm", pid.trim());
    let runs = || std::fs::read_to_string(&status).is_ok_and(|name| name.trim() == "sleep");
    eventually_blocking("the grandchild runs", TIMEOUT, runs);
    shell.kill();
    eventually_blocking("the grandchild is gone", TIMEOUT, || !runs());
}

#[test]
fn proxy_drops_reply_but_delivers_request() {
    let server = RedisServer::start();
    let proxy = Proxy::to(&server);
    let mut client = client(&proxy);
    proxy.lose_reply_to("mine");
    redis::Cmd::set("other", 1).exec(&mut client).unwrap();
    assert_eq!(proxy.lost_replies(), 0);
    redis::Cmd::set("mine", 1).exec(&mut client).unwrap_err();
    assert_eq!(proxy.lost_replies(), 1);
    assert_eq!(server.get("mine").as_deref(), Some("1"));
}

#[test]
fn frozen_proxy_delivers_request_after_thaw() {
    let server = RedisServer::start();
    let proxy = Proxy::to(&server);
    let mut client = client(&proxy);
    redis::cmd("PING").query::<()>(&mut client).unwrap();
    proxy.freeze();
    redis::Cmd::set("mine", 1).exec(&mut client).unwrap_err();
    assert!(!server.exists("mine"));
    proxy.thaw();
    eventually_blocking("the request arrives", TIMEOUT, || server.exists("mine"));
}

/// Both ends of a connection through a proxy.
fn distant_sockets(rtt: Duration) -> (TcpStream, Proxy, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let proxy = Proxy::with_rtt(listener.local_addr().unwrap().port(), rtt);
    let client = TcpStream::connect(("127.0.0.1", proxy.port())).unwrap();
    (client, proxy, listener.accept().unwrap().0)
}

#[test]
fn proxy_latency_delays_both_directions_without_limiting_throughput() {
    let rtt = Duration::from_secs(2);
    // The proxy needs at least 256 reads for this data. Delaying each in turn would take minutes.
    let sent: Vec<u8> = (0..=250).collect::<Vec<_>>().repeat(67_000);
    for is_request in [true, false] {
        let start = Instant::now();
        let (client, _proxy, server) = distant_sockets(rtt);
        let (mut from, mut to, least) = if is_request {
            (client, server, rtt + rtt / 2)
        } else {
            (server, client, rtt / 2)
        };
        from.write_all(&sent).unwrap();
        drop(from);
        to.peek(&mut [0]).unwrap();
        assert!(start.elapsed() >= least, "the first byte took {:?}", start.elapsed());
        let mut received = Vec::new();
        to.read_to_end(&mut received).unwrap();
        assert!(received == sent, "{} of {} bytes", received.len(), sent.len());
        assert!(start.elapsed() < 30 * rtt, "the last byte took {:?}", start.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn at_rate_starts_calls_while_earlier_ones_run() {
    let (start, server) = (tokio::time::Instant::now(), tokio::sync::Mutex::new(()));
    let calls = at_rate(100, 4, async |_| {
        let arrived = start.elapsed().as_millis();
        let _busy = server.lock().await;
        tokio::time::sleep(ms(50)).await;
        arrived
    });
    let calls: Vec<_> = calls
        .await
        .iter()
        .map(|call| (call.output, call.latency.as_millis()))
        .collect();
    assert_eq!(calls, [(0, 50), (10, 90), (20, 130), (30, 170)]);
}

#[tokio::test(start_paused = true)]
async fn drop_at_each_await_covers_start_and_end_of_awaits() {
    let (reached, start) = (Cell::new(0), Cell::new(tokio::time::Instant::now()));
    let call = async || {
        start.set(tokio::time::Instant::now());
        for step in 1..=2 {
            reached.set(step);
            tokio::time::sleep(Duration::from_secs(10)).await;
        }
        "done"
    };
    let mut drops = Vec::new();
    let record = async || drops.push((reached.get(), start.get().elapsed().as_secs()));
    assert_eq!(drop_at_each_await(call, record).await, "done");
    assert_eq!(drops, [(0, 0), (1, 0), (1, 10), (2, 10), (2, 20)]);
}

#[tokio::test(start_paused = true)]
async fn drop_at_ignores_wakeups_of_other_calls() {
    let calls = at_rate(100, 10, |_| drop_at(DropPoint::Woken(1), tokio::time::sleep(TIMEOUT))).await;
    for call in calls {
        assert_eq!((call.output, call.latency), (None, TIMEOUT));
    }
}

#[test]
fn proxy_delivers_earlier_replies_before_dropping_one() {
    let (mut client, proxy, mut server) = distant_sockets(Duration::ZERO);
    proxy.delay(Duration::from_secs(2));
    proxy.set_rtt(Duration::from_secs(1));
    proxy.lose_reply_to("!");
    server.write_all(b"first").unwrap();
    client.write_all(b"!").unwrap();
    server.read_exact(&mut [0]).unwrap();
    server.write_all(b"second").unwrap();
    assert_eq!(std::io::read_to_string(client).unwrap(), "first");
}

#[tokio::test(start_paused = true)]
async fn deadlines_count_time_that_paused_clock_skips() {
    let limit = std::time::Duration::from_secs(5);
    let late = tokio::time::Instant::now() + limit * 2;
    let is_late = async move || tokio::time::Instant::now() >= late;
    let waits = [
        tokio::spawn(lock_tests::eventually("on purpose", limit, is_late)),
        tokio::spawn(lock_tests::within(limit, "on purpose", tokio::time::sleep_until(late))),
    ];
    for wait in waits {
        assert!(wait.await.unwrap_err().is_panic());
    }
}
