//! Protocol-aware proxies: `connect` rejects those that make locks unsafe.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::thread;

use lock_tests::process::{self, Owned};
use lock_tests::server::unused_port;
use lock_tests::{RedisServer, TIMEOUT, eventually};
use redis::{Parser, Value};

use crate::support::{assert_acquires, connect_error, manager};

/// Starts a proxy that routes each command by its first key, as Envoy does, and returns its URL.
fn routing(servers: &[RedisServer]) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("redis://{}", listener.local_addr().unwrap());
    let ports: Vec<_> = servers.iter().map(RedisServer::port).collect();
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let ports = ports.clone();
            thread::spawn(move || route(&client, &ports));
        }
    });
    url
}

/// Forwards commands until a connection closes.
fn route(mut client: &TcpStream, ports: &[u16]) -> Option<()> {
    let connect = |port: &u16| redis::Client::open(("127.0.0.1", *port)).ok()?.get_connection().ok();
    let mut servers: Vec<_> = ports.iter().map(connect).collect::<Option<_>>()?;
    let (mut parser, mut requests) = (Parser::new(), BufReader::new(client));
    loop {
        let words: Vec<String> = redis::from_redis_value(parser.parse_value(&mut requests).ok()?).ok()?;
        let mut hasher = DefaultHasher::new();
        words
            .get(if words[0].starts_with("EVAL") { 3 } else { 1 })
            .hash(&mut hasher);
        let server = &mut servers[hasher.finish() as usize % ports.len()];
        server
            .send_packed_command(&redis::Cmd::new().arg(&words).get_packed_command())
            .ok()?;
        client
            .write_all(encode(&server.recv_response().ok()?).as_bytes())
            .ok()?;
    }
}

fn encode(reply: &Value) -> String {
    match reply {
        Value::Nil => "$-1\r\n".to_owned(),
        Value::Okay => "+OK\r\n".to_owned(),
        Value::Int(number) => format!(":{number}\r\n"),
        Value::BulkString(text) => format!("${}\r\n{}\r\n", text.len(), String::from_utf8_lossy(text)),
        Value::Array(parts) => format!("*{}\r\n{}", parts.len(), parts.iter().map(encode).collect::<String>()),
        Value::ServerError(error) => format!("-{} {}\r\n", error.code(), error.details().unwrap_or_default()),
        other => panic!("no command of these tests has the reply {other:?}"),
    }
}

#[tokio::test]
async fn proxy_to_one_server_works_and_leaves_no_probe_key() {
    let servers = [RedisServer::start()];
    let locks = manager(&routing(&servers), "one").await;
    assert_eq!(servers[0].keys(), [""; 0]);
    assert_acquires(&locks, "job").await;
}

#[tokio::test]
async fn proxy_that_shards_without_crossslot_is_rejected() {
    let servers = [(); 3].map(|()| RedisServer::start());
    let text = connect_error(&routing(&servers)).await.to_string();
    assert!(text.contains("spreads keys over several servers"), "{text}");
    assert!(servers.iter().all(|server| server.keys().is_empty()));
}

#[tokio::test]
async fn twemproxy_is_rejected_by_name() {
    let (server, port, folder) = (RedisServer::start(), unused_port(), tempfile::tempdir().unwrap());
    let file = folder.path().join("nutcracker.yml");
    let settings = format!(
        "locks:\n  listen: 127.0.0.1:{port}\n  redis: true\n  servers:\n    - 127.0.0.1:{}:1\n",
        server.port()
    );
    std::fs::write(&file, settings).unwrap();
    // Debian puts it outside the PATH of most users.
    let program = Some("/usr/sbin/nutcracker").filter(|path| Path::new(path).exists());
    let mut command = process::command(program.unwrap_or("nutcracker"));
    command.arg("--conf-file").arg(file);
    command.args(["--stats-addr", "127.0.0.1", "--stats-port", &unused_port().to_string()]);
    let _proxy = Owned::spawn(command);
    let listens = async || TcpStream::connect(("127.0.0.1", port)).is_ok();
    eventually("twemproxy listens", TIMEOUT, listens).await;
    let text = connect_error(&format!("redis://127.0.0.1:{port}")).await.to_string();
    assert!(text.contains("twemproxy"), "{text}");
}
