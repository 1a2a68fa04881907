//! A running `distributed-lock serve`, and HTTP requests to it.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::process::Command;

use lock_tests::process::Piped;
use lock_tests::{TIMEOUT, eventually_blocking};
use serde_json::{Value, json};

pub(crate) struct Served {
    pub(crate) url: String,
    _program: Piped,
}

impl Served {
    pub(crate) fn start(serve: Command) -> Self {
        let mut program = Piped::spawn(serve);
        Self {
            url: program.line(),
            _program: program,
        }
    }

    /// Returns the host with its port, and the path with the secret.
    pub(crate) fn parts(&self) -> (&str, &str) {
        let address = self.url.strip_prefix("http://").unwrap();
        address.split_at(address.find('/').unwrap())
    }
}

/// Returns what the page gets when its search is `search`.
pub(crate) fn snapshot(served: &Served, search: &str) -> Value {
    let mut answer = (0, String::new());
    eventually_blocking("the first read has ended", TIMEOUT, || {
        answer = post_json(served, "state", &json!(search));
        answer.0 != 504
    });
    assert_eq!(answer.0, 200, "{}", answer.1);
    serde_json::from_str(answer.1.split_once("\r\n\r\n").unwrap().1).unwrap()
}

pub(crate) fn post_json(served: &Served, route: &str, body: &Value) -> (u16, String) {
    post(served, route, "content-type: application/json\r\n", &body.to_string())
}

/// `route` is appended to the printed address.
pub(crate) fn post(served: &Served, route: &str, headers: &str, body: &str) -> (u16, String) {
    send(served, &format!("POST {}{route}", served.parts().1), headers, body)
}

pub(crate) fn send(served: &Served, method_and_path: &str, headers: &str, body: &str) -> (u16, String) {
    let headers = format!(
        "host: localhost\r\nconnection: close\r\n{headers}content-length: {}",
        body.len()
    );
    http_request(
        served,
        &format!("{method_and_path} HTTP/1.1\r\n{headers}\r\n\r\n{body}"),
    )
}

/// Returns the status and the whole response.
pub(crate) fn http_request(served: &Served, request: &str) -> (u16, String) {
    let mut connection = TcpStream::connect(served.parts().0).unwrap();
    connection.write_all(request.as_bytes()).unwrap();
    let mut answer = String::new();
    connection.read_to_string(&mut answer).unwrap();
    (answer.split(' ').nth(1).unwrap().parse().unwrap(), answer)
}
