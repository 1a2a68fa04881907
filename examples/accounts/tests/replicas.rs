//! Runs several replicas of the service, and pauses or stops one of them.

use std::io::{BufRead, BufReader, Lines, Write};
use std::net::TcpStream;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

use lock_test_postgres::PostgresServer;

struct Replica {
    process: Child,
    output: Lines<BufReader<ChildStdout>>,
    address: String,
}

impl Replica {
    fn start(url: &str) -> Self {
        let mut command = Command::new(env!("CARGO_BIN_EXE_accounts"));
        let mut process = command
            .env("DATABASE_URL", url)
            .env("PORT", "0")
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut output = BufReader::new(process.stdout.take().unwrap()).lines();
        let address = output.next().unwrap().unwrap().replace("listening on ", "");
        Self {
            process,
            output,
            address,
        }
    }

    fn post(&self, path: &str) -> TcpStream {
        self.request("POST", path)
    }

    fn is_leader(&self) -> bool {
        std::io::read_to_string(self.request("GET", "/role"))
            .unwrap()
            .ends_with("leader\n")
    }

    fn request(&self, method: &str, path: &str) -> TcpStream {
        let mut stream = TcpStream::connect(&self.address).unwrap();
        write!(stream, "{method} {path} HTTP/1.0\r\n\r\n").unwrap();
        stream
    }

    fn signal(&self, signal: &str) {
        assert!(
            Command::new("kill")
                .args([signal, &self.process.id().to_string()])
                .status()
                .unwrap()
                .success()
        );
    }
}

impl Drop for Replica {
    fn drop(&mut self) {
        self.process.kill().unwrap();
        self.process.wait().unwrap();
    }
}

fn expect(what: &str, request: TcpStream, text: &str) {
    let response = std::io::read_to_string(request).unwrap();
    println!("{what}: {}", response.lines().last().unwrap());
    assert!(response.contains(text), "{response}");
}

#[test]
fn paused_replica_does_not_double_spend() {
    let server = PostgresServer::start();
    let [mut a, b, c] = [(); 3].map(|()| Replica::start(&server.url()));
    let late = a.post("/transfer/1/2/100");
    let seen = a.output.next().unwrap().unwrap();
    a.signal("-STOP");
    println!("A wants to transfer 100 from 1 to 2, sees that {seen}, and is paused");
    expect(
        "B waits for A's lease to end, and transfers 100 from 1 to 3",
        b.post("/transfer/1/3/100"),
        "200 OK",
    );
    expect("C transfers 50 from 3 to 2", c.post("/transfer/3/2/50"), "200 OK");
    a.signal("-CONT");
    // PostgreSQL has closed A's connection, because its transaction was idle for a whole ttl.
    expect("A resumes", late, "500 Internal Server Error");
    let balances = server.sql("SELECT array_agg(balance ORDER BY id) FROM accounts");
    println!("balances: {balances}");
    assert_eq!(balances, "{0,150,150}");
}

fn eventually(what: &str, condition: impl Fn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(30);
    while !condition() {
        assert!(Instant::now() < deadline, "{what}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

#[test]
fn leader_records_total_and_standby_takes_over() {
    let server = PostgresServer::start();
    // Hosting providers often add these parameters to the URL.
    let url = format!(
        "{}?sslmode=prefer&channel_binding=prefer&connect_timeout=10&pgbouncer=true",
        server.url()
    );
    let first = Replica::start(&url);
    eventually("a leader", || first.is_leader());
    let second = Replica::start(&url);
    eventually("a total", || server.sql("SELECT max(total) FROM totals") == "300");
    assert!(!second.is_leader());
    first.signal("-INT");
    eventually("the next leader", || second.is_leader());
}
