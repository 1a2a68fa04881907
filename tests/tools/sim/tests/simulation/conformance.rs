//! The simulated server replies as a real one does, and the library's scripts reply as recorded.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use expect_test::expect_file;
use lock_sim::conformance::{self, Simulated, Target};
use lock_sim::server::Version;
use lock_tests::RedisServer;
use lock_tests::server::Uninterrupted;

/// After a change to a script, `UPDATE_EXPECT=1` records the replies again. Review the difference.
#[test]
fn scripts_reply_as_recorded() {
    let transcripts = conformance::scripts().into_iter().map(|case| {
        let replies = case.run(&mut Simulated::new(Version::REDIS_7_0)).join("\n");
        assert!(!replies.contains("does not reply"), "{}:\n{replies}", case.name);
        format!("# {}\n{replies}\n", case.name)
    });
    expect_file!["script_replies.txt"].assert_eq(&transcripts.collect::<Vec<_>>().join("\n"));
}

/// Uses the server in `REDIS_SERVER`, or else the installed one.
#[test]
fn simulated_server_replies_like_real_server() {
    let server = RedisServer::start();
    let version = version(&server);
    for case in conformance::server() {
        server.cli(&["FLUSHALL"]);
        server.cli(&["SCRIPT", "FLUSH"]);
        let real = case.run(&mut Real::new(server.port()));
        let simulated = case.run(&mut Simulated::new(version));
        assert_eq!(simulated, real, "{version}: {}: left simulated, right real", case.name);
    }
}

fn version(server: &RedisServer) -> Version {
    let reply = server.cli(&["HELLO"]);
    let fields: Vec<_> = reply.lines().collect();
    let field = |name| fields.iter().skip_while(|field| **field != name).nth(1).unwrap();
    Version::parse(field("server"), field("version")).unwrap()
}

/// A real server over TCP.
struct Real {
    port: u16,
    connections: BTreeMap<usize, TcpStream>,
}

impl Real {
    fn new(port: u16) -> Self {
        Self {
            port,
            connections: BTreeMap::new(),
        }
    }

    fn connection(&mut self, number: usize) -> &mut TcpStream {
        let port = self.port;
        self.connections.entry(number).or_insert_with(|| {
            let stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
            stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
            stream
        })
    }
}

impl Target for Real {
    fn send(&mut self, connection: usize, bytes: &[u8]) {
        self.connection(connection).write_all(bytes).unwrap();
    }

    fn receive(&mut self, connection: usize) -> Vec<u8> {
        let mut bytes = [0; 4096];
        let read = Uninterrupted(self.connection(connection)).read(&mut bytes).unwrap();
        assert!(read > 0, "the server has closed the connection");
        bytes[..read].to_vec()
    }

    fn wait(&mut self, time: Duration) {
        std::thread::sleep(time);
    }
}
