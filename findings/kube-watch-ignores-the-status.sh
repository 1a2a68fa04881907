#!/usr/bin/env bash
# kube 4.0.0 and k8s-openapi 0.28.0 from crates.io; Cargo 1.95.0.
#
# A proxy in front of the API server answers every request with 502 and an empty body. A program gets a Lease, and then watches Leases.
#
# Expected: both calls return an error with the code 502.
#
# What happens: `get` does. `watch` returns `Ok`, and its stream ends without an item, just like a watch that the server has closed
# after its timeout. `Client::request_events`, which it uses, does not look at the status. A loop that starts a new watch whenever one
# ends therefore never sees an error, and never backs off.
#
# What to do: treat a watch that ends early as an error, or send it with `Client::request_stream`, which checks the status.
#
# Output seen:
#   get: error 502
#   watch: ok, 0 items
set -euo pipefail

noted=$(sed -n '/^# Output seen:/,/^set/s/^#   //p' "$0")
tmp=$(mktemp -d)
trap 'rm -rf "$tmp"' EXIT
cd "$tmp"

mkdir src
cat >Cargo.toml <<'TOML'
[package]
name = "program"
version = "0.1.0"
edition = "2024"

[dependencies]
futures-util = "0.3"
k8s-openapi = { version = "=0.28.0", features = ["latest"] }
kube = { version = "=4.0.0", default-features = false, features = ["client"] }
kube-client = { version = "=4.0.0", default-features = false }
tokio = { version = "1", features = ["macros", "rt"] }

[profile.dev]
debug = false
TOML
cat >src/main.rs <<'RUST'
use std::io::{BufRead, BufReader, Write};

use futures_util::StreamExt;
use k8s_openapi::api::coordination::v1::Lease;

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let proxy = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", proxy.local_addr().unwrap());
    std::thread::spawn(move || {
        for mut stream in proxy.incoming().flatten() {
            BufReader::new(&stream).lines().map_while(Result::ok).find(String::is_empty);
            stream.write_all(b"HTTP/1.1 502 Bad Gateway\r\ncontent-length: 0\r\nconnection: close\r\n\r\n").unwrap();
        }
    });
    let client = kube::Client::try_from(kube::Config::new(url.parse().unwrap())).unwrap();
    let leases: kube::Api<Lease> = kube::Api::default_namespaced(client);
    match leases.get("a").await {
        Err(kube::Error::Api(status)) => println!("get: error {}", status.code),
        other => println!("get: {other:?}"),
    }
    match leases.watch(&Default::default(), "0").await {
        Ok(events) => println!("watch: ok, {} items", events.count().await),
        Err(error) => println!("watch: {error}"),
    }
}
RUST
cargo run --quiet | tee seen

diff <(echo "$noted") seen || { echo 'This has changed: "<" is what was noted, ">" is what happens now.'; exit 1; }
