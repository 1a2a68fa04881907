//! A proxy that rewrites replies, for example to fake a server's version.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::thread;

use lock_tests::RedisServer;

/// Starts a proxy that passes the server's replies through `forge`, and returns its URL. The proxy
/// runs until the process ends.
pub(crate) fn rewriting_proxy_url(
    server: &RedisServer,
    forge: impl Fn(String) -> String + Clone + Send + 'static,
) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    let upstream = server.port();
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let forge = forge.clone();
            thread::spawn(move || link(&client, upstream, forge));
        }
    });
    format!("redis://127.0.0.1:{port}")
}

fn link(client: &TcpStream, upstream: u16, forge: impl Fn(String) -> String) {
    let Ok(server) = TcpStream::connect(("127.0.0.1", upstream)) else {
        return;
    };
    thread::scope(|scope| {
        scope.spawn(|| pass(client, &server, |bytes| bytes));
        pass(&server, client, |bytes| {
            forge(String::from_utf8_lossy(&bytes).into_owned()).into_bytes()
        });
    });
}

fn pass(mut from: &TcpStream, mut to: &TcpStream, change: impl Fn(Vec<u8>) -> Vec<u8>) {
    let mut buffer = vec![0; 64 * 1024];
    while let Ok(length @ 1..) = from.read(&mut buffer) {
        if to.write_all(&change(buffer[..length].to_vec())).is_err() {
            break;
        }
    }
    let _ = from.shutdown(Shutdown::Both);
    let _ = to.shutdown(Shutdown::Both);
}

/// Replaces the server's version, truncated or padded so that the reply keeps its length.
pub(crate) fn with_version(version: &'static str) -> impl Fn(String) -> String + Clone + Send + 'static {
    move |reply| {
        let Some(start) = reply.find("redis_version:").map(|start| start + "redis_version:".len()) else {
            return reply;
        };
        let length = reply[start..].find('\r').unwrap();
        let mut padded = format!("{version:0<length$}");
        padded.truncate(length);
        format!("{}{padded}{}", &reply[..start], &reply[start + length..])
    }
}

/// Lists the first replica with the offset 0, as a master does while that replica loads its data.
pub(crate) fn with_loading_replica(reply: String) -> String {
    rewrite_first_replica(reply, |field| match field.strip_prefix("offset=") {
        Some(offset) => format!("offset={}", "0".repeat(offset.len())),
        None => field.to_owned(),
    })
}

/// Adds at least 10 s to the lag of the first replica.
pub(crate) fn with_long_silent_replica(reply: String) -> String {
    rewrite_first_replica(reply, |field| match field.split_once('=') {
        Some(("lag", seconds)) => format!("lag=1{seconds}"),
        // One byte shorter than 127.0.0.1, which makes room for the new digit.
        Some(("ip", _)) => "ip=loopback".to_owned(),
        _ => field.to_owned(),
    })
}

/// Rewrites each field of the line `slave0:` in replies to `INFO`. The line must keep its length.
fn rewrite_first_replica(reply: String, rewrite: fn(&str) -> String) -> String {
    if !reply.contains("slave0:") {
        return reply;
    }
    let rewrite_line = |line: &str| match line.strip_prefix("slave0:") {
        Some(fields) => format!(
            "slave0:{}",
            fields.split(',').map(rewrite).collect::<Vec<_>>().join(",")
        ),
        None => line.to_owned(),
    };
    reply.split("\r\n").map(rewrite_line).collect::<Vec<_>>().join("\r\n")
}
