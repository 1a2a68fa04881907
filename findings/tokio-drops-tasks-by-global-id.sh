#!/usr/bin/env bash
# Package: tokio 1.54.1 from crates.io (Rust 1.85 or later).
#
# A deterministic simulation gives each simulated process a new single-threaded runtime, and "kills" the process by dropping that
# runtime. Here, the same code runs four times: it builds such a runtime, spawns the tasks a to e, and drops the runtime.
#
# Expected: the tasks are dropped in the same order each time. Nothing is random, and the runtimes share nothing.
#
# What happens: each run has another order. A runtime spreads its tasks over several lists by task id, and empties one list after
# the other. Task ids come from one counter for the whole process, so the order depends on how many tasks were spawned before, on
# any runtime. A seed then repeats its run in a new process, but not always inside a test binary.
#
# What to do: keep the effects of destructors out of the simulation's state, or abort the tasks in an order of your own first.
#
# Output seen:
#   run 1: d a e b c
#   run 2: c d a e b
#   run 3: b c d a e
#   run 4: a e b c d
set -euo pipefail

noted=$(sed -n '/^# Output seen:/,/^set/s/^#   //p' "$0")
tmp=$(mktemp -d)
trap 'rm -rf "$tmp"' EXIT
cd "$tmp"

mkdir src
cat >Cargo.toml <<'TOML'
[package]
name = "finding"
edition = "2024"

[dependencies]
tokio = { version = "=1.54.1", features = ["rt"] }
TOML
cat >src/main.rs <<'RUST'
struct PrintOnDrop(char);

impl Drop for PrintOnDrop {
    fn drop(&mut self) {
        print!(" {}", self.0);
    }
}

fn main() {
    for run in 1..=4 {
        print!("run {run}:");
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        for name in 'a'..='e' {
            runtime.spawn(async move {
                let _guard = PrintOnDrop(name);
                std::future::pending::<()>().await;
            });
        }
        runtime.block_on(tokio::task::yield_now());
        drop(runtime);
        println!();
    }
}
RUST
CARGO_TARGET_DIR=$tmp/target cargo run --quiet | tee seen

diff <(echo "$noted") seen || { echo 'This has changed: "<" is what was noted, ">" is what happens now.'; exit 1; }
