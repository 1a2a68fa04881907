//! Helpers that start a process of the service and send requests to it.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::process::{Command, ExitStatus, Stdio};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use lock_tests::eventually_blocking;
use lock_tests::process::Owned;

/// The timeout for every wait. The service normally responds within 5 s.
pub(crate) const DEADLINE: Duration = Duration::from_secs(30);

/// The currently deployed version.
pub(crate) const CURRENT: &str = env!("CARGO_BIN_EXE_orders");
/// The version that is being rolled out.
pub(crate) const NEXT: &str = env!("CARGO_BIN_EXE_orders-next");

/// A running service process, which is killed on drop.
pub(crate) struct Orders {
    process: Owned,
    pub(crate) address: String,
    /// The process's output so far. `reader` collects it, so that the process can keep printing.
    output: Arc<Mutex<String>>,
    reader: JoinHandle<()>,
}

impl Orders {
    pub(crate) fn start(program: &str, lock_url: Option<&str>) -> Orders {
        let mut command = Command::new(program);
        command
            .env("ORDERS_ADDRESS", "127.0.0.1:0")
            .env_remove("LOCK_URL")
            .stdout(Stdio::piped());
        if let Some(url) = lock_url {
            command.env("LOCK_URL", url);
        }
        let mut process = Owned::spawn(command);
        let mut lines = BufReader::new(process.child().stdout.take().unwrap());
        let mut line = String::new();
        lines.read_line(&mut line).unwrap();
        let address = line
            .trim()
            .strip_prefix("listening on http://")
            .expect("its first line says where")
            .to_owned();
        let output = Arc::new(Mutex::new(String::new()));
        let printed = Arc::clone(&output);
        let reader = thread::spawn(move || {
            for line in lines.lines() {
                let line = line.unwrap() + "\n";
                printed.lock().unwrap().push_str(&line);
            }
        });
        Orders {
            process,
            address,
            output,
            reader,
        }
    }

    pub(crate) fn output(&self) -> String {
        self.output.lock().unwrap().clone()
    }

    pub(crate) fn is_running(&mut self) -> bool {
        self.process.ended().is_none()
    }

    pub(crate) fn post(&self, path: &str) -> Response {
        post(&self.address, path).unwrap()
    }

    /// Sends SIGTERM.
    pub(crate) fn terminate(&self) {
        let sent = Command::new("kill").arg(self.process.id().to_string()).status();
        assert!(sent.unwrap().success());
    }

    /// Sends SIGTERM, and returns the exit status and the output.
    pub(crate) fn stop(self) -> (ExitStatus, String) {
        self.terminate();
        self.ended()
    }

    /// Waits for the process to exit, and returns the exit status and the output.
    pub(crate) fn ended(mut self) -> (ExitStatus, String) {
        let mut ended = None;
        eventually_blocking("the service ends", DEADLINE, || {
            ended = self.process.ended();
            ended.is_some()
        });
        self.reader.join().unwrap();
        let printed = std::mem::take(&mut *self.output.lock().unwrap());
        (ended.unwrap(), printed)
    }
}

#[derive(Debug)]
pub(crate) struct Response {
    pub(crate) status: u16,
    head: String,
    pub(crate) body: String,
}

impl Response {
    pub(crate) fn retry_after(&self) -> Option<u32> {
        let line = self.head.lines().find_map(|line| line.strip_prefix("retry-after: "))?;
        Some(line.parse().expect("Retry-After is a number of seconds"))
    }
}

pub(crate) fn post(address: &str, path: &str) -> io::Result<Response> {
    send_post(TcpStream::connect(address)?, path)
}

/// Sends a request over a new connection.
pub(crate) fn send_post(mut connection: TcpStream, path: &str) -> io::Result<Response> {
    connection.set_read_timeout(Some(DEADLINE))?;
    write!(
        connection,
        "POST {path} HTTP/1.1\r\nhost: orders\r\ncontent-length: 0\r\nconnection: close\r\n\r\n"
    )?;
    let mut response = String::new();
    connection.read_to_string(&mut response)?;
    let (head, body) = response.split_once("\r\n\r\n").ok_or(io::ErrorKind::UnexpectedEof)?;
    let status = head.split(' ').nth(1).and_then(|status| status.parse().ok());
    Ok(Response {
        status: status.ok_or(io::ErrorKind::InvalidData)?,
        head: head.to_owned(),
        body: body.to_owned(),
    })
}
